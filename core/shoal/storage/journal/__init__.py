"""The journal, which is the Raft log on disk.

An event is durable once the journal has synced its entry.
"""
