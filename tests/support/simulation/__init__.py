"""Seeded simulations of whole nodes and of subscriptions, in virtual time.

The same seed gives the same run.
"""
