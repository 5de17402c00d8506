"""Linux names the user at the other end of a local connection, for as long as that end is open."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from shoal.base.portable import socket_owners
from shoal.base.portable.socket_owners import id_of_unknown_users, owner_of_peer
from shoal.base.portable.sockets import reset_at_close

USER = os.geteuid() or 12_345
MAPPED = "::ffff:127.0.0.1"

pytestmark = pytest.mark.root


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


def new_socket(stack: ExitStack, host: str) -> socket.socket:
    return stack.enter_context(socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET))


def connected(
    stack: ExitStack, listens_on: str = "127.0.0.1", connects_to: str = "127.0.0.1", device: bytes = b""
) -> tuple[socket.socket, tuple[Any, Any]]:
    """Return the socket of a client of `USER`, and the two addresses as the server sees them."""
    listener, client = new_socket(stack, listens_on), new_socket(stack, connects_to)
    listener.bind((listens_on, 0))
    listener.listen()
    os.fchown(client.fileno(), USER, -1)
    if device:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device)
    client.connect((connects_to, listener.getsockname()[1]))
    accepted = stack.enter_context(listener.accept()[0])
    return client, (accepted.getsockname(), accepted.getpeername())


@pytest.mark.parametrize("device", [b"", b"lo"])
@pytest.mark.parametrize(
    ("listens_on", "connects_to"),
    [
        ("127.0.0.1", "127.0.0.1"),
        ("127.0.0.2", "127.0.0.2"),
        ("::1", "::1"),
        ("127.0.0.1", MAPPED),
        (MAPPED, "127.0.0.1"),
        (MAPPED, MAPPED),
    ],
)
def test_the_user_of_the_client_is_found(
    stack: ExitStack, listens_on: str, connects_to: str, device: bytes
) -> None:
    assert owner_of_peer(*connected(stack, listens_on, connects_to, device)[1]) == USER


def test_a_client_that_only_waits_for_the_response_has_a_user_and_a_closed_one_has_none(
    stack: ExitStack,
) -> None:
    client, ends = connected(stack)
    client.shutdown(socket.SHUT_WR)
    assert owner_of_peer(*ends) == USER
    client.close()
    assert owner_of_peer(*ends) is None


def test_a_listener_that_has_taken_the_port_of_a_client_is_not_taken_for_it(stack: ExitStack) -> None:
    client, (own, peer) = connected(stack)
    reset_at_close(client)
    client.close()
    with pytest.raises(FileNotFoundError):
        owner_of_peer(own, peer)
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    assert owner_of_peer(own, listener.getsockname()) is None


@pytest.mark.parametrize(
    ("uid_map", "unknown"),
    [("0 0 4294967295", None), ("0 1000 1\n1 100000 65536", 77), ("", 77), (None, 65_534)],
)
def test_only_a_namespace_that_lacks_users_has_an_id_for_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, uid_map: str | None, unknown: int | None
) -> None:
    monkeypatch.setattr(socket_owners, "Path", lambda path: tmp_path / Path(path).name)
    (tmp_path / "overflowuid").write_text("77\n")
    if uid_map is not None:
        (tmp_path / "uid_map").write_text(uid_map)
    assert id_of_unknown_users.__wrapped__() == unknown
