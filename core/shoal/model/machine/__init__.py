"""The replicated state machine: the commands in the log, and the deterministic decision about each.

Every member reaches the same state from the same log.
"""
