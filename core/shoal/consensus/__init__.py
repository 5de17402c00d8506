"""Runs the Raft core of `shoal.raft` on the event loop, and performs the I/O that the core requests."""
