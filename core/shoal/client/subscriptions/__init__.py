"""The subscriptions of a remote store, and the requests that their consumers hold open."""
