"""Salvages roll-ups: `copies` collects their rows, and `choice` decides which of them the new store gets."""
