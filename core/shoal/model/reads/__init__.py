"""The semantics of filters, queries, series and aggregates. The SQL in `shoal.storage.queries` must agree with them."""
