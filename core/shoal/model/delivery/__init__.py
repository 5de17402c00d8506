"""The delivery of one subscription as a pure state machine.

This package decides which consumer gets which event, when a lease expires, and when an event is retried or parked.
`shoal.store.subscriptions` supplies time and I/O.
"""
