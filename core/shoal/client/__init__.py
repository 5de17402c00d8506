"""The HTTP client, which gives a remote store the interface of an embedded store. See docs/design/client.md."""

from shoal.client.remote import RemoteStore, connect
from shoal.client.retry import RetryPolicy

__all__ = ["RemoteStore", "RetryPolicy", "connect"]
