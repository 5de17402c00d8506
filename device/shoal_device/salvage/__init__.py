"""Salvages a board's data directory on request: the agent accepts an order, and init runs it instead of the store."""
