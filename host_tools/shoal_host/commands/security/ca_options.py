"""The options and checks that the commands of `shoal ca` share."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from shoal.errors import ConfigError


def ca_dir_option(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the --ca-dir option, which is passed to the command as `ca_dir`."""
    option = click.option(
        "--ca-dir",
        type=click.Path(file_okay=False, path_type=Path),
        default="./shoal-ca",
        show_default=True,
        help="The authority's directory, or a node's --tls-dir with ca-key.pem.",
    )
    return option(command)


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
