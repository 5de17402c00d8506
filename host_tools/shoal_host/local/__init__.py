"""Runs nodes, clusters and agents as child processes on this machine.

`shoal up`, the lab and the benchmark use it. It also inspects the data directories of local nodes.
"""
