"""Compares the CPU time of a job with its floor: the same job without its filter or load, or in plain Python."""
