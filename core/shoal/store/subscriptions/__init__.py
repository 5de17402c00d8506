"""The node's side of subscriptions.

This covers definitions, dispatching events to consumers, replicating acknowledgements, parked events and lag. The
decisions themselves are pure, and are made in `shoal.model.delivery`.
"""
