"""Runs nodes, clusters and agents as child processes, and inspects the data directories of local nodes."""
