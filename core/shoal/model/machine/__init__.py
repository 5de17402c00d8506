"""The replicated state machine: the commands in the log, and the deterministic effect of each.

Every node must reach the same result, so nothing here reads a clock, a file or a random number.
"""
