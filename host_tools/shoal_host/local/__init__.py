"""Runs nodes, clusters and agents as child processes, for `shoal up`, the lab and the benchmark.

This package also inspects the data directories of local nodes.
"""
