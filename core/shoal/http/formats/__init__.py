"""The formats in which a store's data is sent over HTTP.

These are the bodies in JSON or CBOR, newline-delimited JSON, and server-sent events. No route is defined here.
"""
