"""Builds earlier releases from git, and records their stored data and public interfaces.

The tests in `tests/released` use these recordings.
"""
