"""Meta-trains outer optimizers (`train`), and compares them with tuned methods (`compare`)."""
