"""The latest value of each field of a stream, and the pace at which its sensor reports.

`reading` is the entry, and `result_cache` keeps its results for requests. `query` and `indexing` read SQLite,
`index_cache` keeps their work, and the rest is pure.
"""
