"""Selects which of the two firmware slots a board boots."""
