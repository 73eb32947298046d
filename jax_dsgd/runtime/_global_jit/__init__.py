"""The way into a program with one global `jit`: `Workers.wrap_optimizer` and `wrap_step`."""
