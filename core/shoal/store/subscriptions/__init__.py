"""The node's side of subscriptions.

This package manages definitions, the dispatch of events to consumers, the replication of acknowledgements, parked
events and lag. The decisions themselves are pure, and are made in `shoal.model.delivery`.
"""
