"""`Store.project` and `Store.follow`. They use only the calls in `port`, so they work on every kind of store."""
