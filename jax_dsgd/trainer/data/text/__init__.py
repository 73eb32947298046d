"""Text corpora: tokenized once, memory-mapped, and streamed."""
