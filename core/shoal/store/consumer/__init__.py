"""The consumer's side of a subscription, for embedded and remote stores: an iterator and a pool of workers.

It uses only the public interface `shoal.store.api.Subscriptions`. The node's side is in `shoal.store.subscriptions`.
"""
