"""`shoald`, the process that serves a node over HTTP.

This package starts and connects the parts of the server. It also handles signals, logging, the service manager and
background tasks.
"""
