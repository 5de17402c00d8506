"""Clusters of Raft cores in one thread, for directed tests and for simulation.

The invariants are checked after every step.
"""
