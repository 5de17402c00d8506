"""Authenticated connections between nodes: addresses, framing, the handshake and reconnection."""
