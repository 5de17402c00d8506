"""The HTTP client, which gives a remote store the interface of an embedded store. See docs/design/client.md.

`remote` is the entry point, and each part of a store has a module that turns its calls into requests. `transport`
sends those, `attempts` chooses nodes and retries, and `http_request` sends one request to one node.
"""

from shoal.client.remote import RemoteStore, connect
from shoal.client.retry import RetryPolicy

__all__ = ["RemoteStore", "RetryPolicy", "connect"]
