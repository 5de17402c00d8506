"""Salvages or restores a board's data: the agent accepts an order, and init runs it instead of the store."""
