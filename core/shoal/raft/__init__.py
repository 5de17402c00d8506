"""The Raft consensus protocol and the types of the replicated log, without I/O."""
