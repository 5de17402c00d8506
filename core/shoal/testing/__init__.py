"""Fakes for the tests of programs that use shoal: a store in memory, a clock, and an unreliable link.

A node never imports this package. Helpers that only shoal's own tests need belong in `tests/support`.
"""
