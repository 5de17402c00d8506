"""Runs the Raft core of `shoal.raft` on the event loop, and performs the I/O that the core requests.

The rules of the protocol belong in `shoal.raft`. `pending` and `membership_changes` also serve the JetStream adapter.
"""
