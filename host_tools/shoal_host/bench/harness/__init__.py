"""What the scenarios of the benchmark share.

This covers sizes, child processes, load generators, probes of the disk, and result rows. No scenario is defined here.
"""
