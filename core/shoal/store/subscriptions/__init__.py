"""The node's side of subscriptions: definitions, dispatch to consumers, replication of acks, parking and lag.

The delivery rules themselves do no I/O, and are in `shoal.model.delivery`.
"""
