"""The cost model: formulas, hierarchies of links, and their calibration."""
