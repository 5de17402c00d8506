"""Authenticated connections between the nodes of a cluster.

This package handles addresses, framing, the handshake and reconnection. It does not interpret the messages that it
carries; `shoal.cluster` does.
"""
