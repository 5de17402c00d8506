"""The Raft consensus protocol and the types of the replicated log.

This package is pure: it uses no clock, thread, file or socket. `shoal.consensus` connects it to the journal and the
network.
"""
