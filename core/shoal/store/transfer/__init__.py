"""Exports and imports events, using only calls that every kind of store offers."""
