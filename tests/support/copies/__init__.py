"""Compares a store with its copies by their answers alone, and repeats no rule of the import."""
