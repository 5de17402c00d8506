"""The routes of one store: streams, events, snapshots, retention and subscriptions.

They are served below `/v1` for the default store, and below `/v1/stores/NAME` for any store.
"""
