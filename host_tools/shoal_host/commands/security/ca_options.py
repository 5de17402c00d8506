"""What the commands of `shoal ca` share: the authority's directory, and names of nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from shoal.errors import ConfigError


def ca_dir_option(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add --ca-dir; the command gets `ca_dir`."""
    option = click.option(
        "--ca-dir",
        type=click.Path(file_okay=False, path_type=Path),
        default="./shoal-ca",
        show_default=True,
        help="The authority's directory, or a board's --tls-dir with ca-key.pem.",
    )
    return option(command)


@contextmanager
def mistakes(key: str) -> Iterator[None]:
    """What a certificate cannot be made of was typed so."""
    from shoal.security.certificates import CertificateError

    try:
        yield
    except CertificateError as error:
        raise ConfigError(key, str(error)) from error


def check_node_id(node_id: str) -> None:
    """Before anything is written for it."""
    from shoal.security.certificates import make_key, make_request

    with mistakes("NODE_ID"):
        make_request(node_id, make_key())
