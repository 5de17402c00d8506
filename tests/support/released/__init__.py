"""Builds the previous release from git, and records a release's stored data and public interface.

The tests in `tests/released` use these recordings.
"""
