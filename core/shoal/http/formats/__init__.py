"""The formats in which a store's data is sent over HTTP: JSON, CBOR, newline-delimited JSON and server-sent events."""
