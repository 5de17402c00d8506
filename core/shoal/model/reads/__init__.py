"""The meaning of reads: filters and queries as predicates, series, and aggregates.

The SQL in `shoal.storage.queries` must agree with these definitions.
"""
