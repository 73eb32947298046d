"""The six methods. Read `quantized` first, and then `compressed_updates` and `pipeline`."""
