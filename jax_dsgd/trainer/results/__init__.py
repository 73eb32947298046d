"""The files of a workdir, and tables and figures of them."""
