"""Builds earlier releases from git's history, and records what they stored and offered.

The tests that use the records are in `tests/released`.
"""
