"""Authenticated connections between the nodes of a Raft cluster: addresses, framing, the handshake and reconnection.

The messages are opaque here. `shoal.cluster` decodes them, and decides which nodes may connect.
"""
