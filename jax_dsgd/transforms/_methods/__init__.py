"""The six methods. Read `quantized` first, then `every_step`, `local_step` and `communicate`."""
