"""`Store.load` and `Store.decide`. They use only the public calls, so they work on every kind of store."""
