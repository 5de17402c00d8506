"""The replicated state machine: the commands in the log, and the deterministic effect of each."""
