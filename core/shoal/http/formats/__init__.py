"""The formats in which a store's data is sent over HTTP: JSON, CBOR, newline-delimited JSON and server-sent events.

The modules encode responses and parse InfluxDB's line protocol. They declare no routes.
"""
