"""A pure state machine that delivers a subscription's events. `shoal.store.subscriptions` supplies time and I/O.

An event is *settled* once it has been acknowledged, skipped or parked (dead-lettered).
"""
