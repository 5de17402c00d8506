"""The HTTP client, which gives a store on remote nodes the interface of an embedded store.

This package chooses a node for each request, retries failed requests and decodes responses. See docs/design/client.md.
"""

from shoal.client.remote import RemoteStore, connect
from shoal.client.retry import RetryPolicy

__all__ = ["RemoteStore", "RetryPolicy", "connect"]
