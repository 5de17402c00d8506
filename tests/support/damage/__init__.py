"""A data directory with a past, random damage to its files, and what a salvage must make of that."""
