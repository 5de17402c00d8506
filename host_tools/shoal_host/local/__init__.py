"""Runs nodes, clusters and agents as child processes, and inspects the data directories of local nodes.

`shoal up`, the lab and the benchmark start their nodes through this package. It also installs the systemd services.
"""
