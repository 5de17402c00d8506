"""Support for power-cut tests, which run a workload, cut the power, and check what survives on disk.

The `mutants` module injects deliberate bugs, to show that the checks can fail.
"""
