"""The node's side of subscriptions.

This package manages definitions, the dispatch of events to consumers, the replication of acknowledgements, parked
events and lag. The delivery rules themselves do no I/O, and are in `shoal.model.delivery`.
"""
