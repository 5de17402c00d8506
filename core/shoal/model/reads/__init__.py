"""The semantics of filters, queries and aggregates. The SQL in `shoal.storage.queries` must agree with them."""
