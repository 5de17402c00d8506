"""The options and checks that the commands of `shoal ca` share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from shoal.errors import ConfigError
from shoal_host.arguments.options import ca_dir_option

__all__ = ["ca_dir_option", "check_node_id", "mistakes"]


@contextmanager
def mistakes(key: str) -> Iterator[None]:
    """Convert a CertificateError into a ConfigError for the option or argument named `key`."""
    from shoal.security.certificates import CertificateError

    try:
        yield
    except CertificateError as error:
        raise ConfigError(key, str(error)) from error


def check_node_id(node_id: str) -> None:
    """Raise ConfigError if `node_id` is not valid in a certificate. Call this before writing any file."""
    from shoal.security.certificates import make_key, make_request

    with mistakes("NODE_ID"):
        make_request(node_id, make_key())
