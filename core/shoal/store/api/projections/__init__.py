"""`Store.project` and `Store.follow`. They use only the public calls, so they work on every kind of store."""
