"""Local steps, their synchronization, and corrections of client drift."""
