"""Forwards requests to this board's agent, whose logic is in `shoal_device`."""
