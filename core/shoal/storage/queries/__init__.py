"""The SQL of the reads that serve clients: events, streams, related events and lag.

Each function takes a connection and blocks, so it must run on a reader thread.
"""
