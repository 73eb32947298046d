"""What a compiled step sends between workers, beside what its ledger counts."""
