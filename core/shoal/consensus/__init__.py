"""Runs the Raft core of `shoal.raft` on the event loop.

The driver supplies the journal, the messages and the time, and performs the I/O that the core requests. The connections
between nodes are in `shoal.peers`.
"""
