"""The addresses, directories and `shoald` options of a cluster on this machine."""

from __future__ import annotations

import errno
import secrets
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from shoal.base.address import join_address, split_address
from shoal.errors import ConfigError

NATS_DIR: Final = "nats"
_PEERS_ABOVE: Final = 100
_PORTS: Final = range(15_000, 31_000)


@dataclass(frozen=True, slots=True)
class Place:
    """The name, addresses (HOST:PORT) and directories of one node."""

    node_id: str
    listen: str
    peer_listen: str
    data_dir: Path
    tls_dir: Path | None = None

    @property
    def url(self) -> str:
        """The node's URL for clients."""
        return f"http://{self.listen}"


Options = Callable[[Place, Sequence[Place]], list[str]]
"""Returns the `shoald` options for one node, given its own place and those of all nodes."""


def shoald_arguments(data_dir: Path, listen: str, options: Sequence[str] = ()) -> list[str]:
    """Return the Python command-line arguments that start `shoald`."""
    return ["-m", "shoal", "--data-dir", str(data_dir), "--listen", listen, *options]


def cluster_options(place: Place, places: Sequence[Place]) -> list[str]:
    """Return the `shoald` options for the member `place` of the cluster `places`. A lone node runs standalone."""
    options = ["--node-id", place.node_id]
    if len(places) == 1:
        return options
    options += ["--mode", "cluster", "--peer-listen", place.peer_listen]
    options += ["--bootstrap-expect", str(len(places)), "--discovery", "static"]
    for other in places:
        if other is not place:
            options += ["--seed", other.peer_listen]
    if place.tls_dir is not None:
        options += ["--tls-dir", str(place.tls_dir)]
    return options


def jetstream_options(nats_options: Sequence[str], place: Place, _places: Sequence[Place]) -> list[str]:
    """Return the `shoald` options for a node whose log is on the NATS servers that `nats_options` name."""
    return ["--node-id", place.node_id, "--mode", "jetstream", *nats_options]


def shoald_options(place: Place, places: Sequence[Place], options: Options = cluster_options) -> list[str]:
    """Return all `shoald` options for the node at `place`."""
    return ["--data-dir", str(place.data_dir), "--listen", place.listen, *options(place, places)]


def places_in(data_dir: Path, listen: str, count: int) -> list[Place]:
    """Assign directories below `data_dir` and ports to the nodes n1, n2, ... Raises ConfigError.

    Client ports count up from the port in `listen`. Each peer port is the client port plus 100. The ports must not vary
    between runs, because the cluster stores them.
    """
    host, port = split_address(listen)
    if port + _PEERS_ABOVE + count > 65_535:
        raise ConfigError(
            "--listen", f"with {count} nodes, choose a port up to {65_535 - _PEERS_ABOVE - count}"
        )
    return [
        Place(
            f"n{number + 1}",
            join_address(host, port + number),
            join_address(host, port + _PEERS_ABOVE + number),
            data_dir / f"n{number + 1}",
            data_dir / "tls" / f"n{number + 1}",
        )
        for number in range(count)
    ]


def places_on_free_ports(directory: Path, node_ids: Sequence[str]) -> list[Place]:
    """Lay out nodes below `directory` on free loopback ports, and issue their certificates."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(2 * len(node_ids))]
    tls = issue_identities(directory / "tls", node_ids)
    return [Place(name, addresses.pop(), addresses.pop(), directory / name, tls[name]) for name in node_ids]


def count_nodes(data_dir: Path) -> int:
    """Return the number of cluster nodes that were created below `data_dir`."""
    pattern = "n[1-9]" if has_nats(data_dir) else "tls/n*"
    return sum(1 for path in data_dir.glob(pattern) if path.is_dir())


def has_nats(data_dir: Path) -> bool:
    """Return whether local NATS servers keep their files below `data_dir`."""
    return (data_dir / NATS_DIR / "s1" / "server.conf").is_file()


def issue_identities(directory: Path, node_ids: Sequence[str]) -> dict[str, Path]:
    """Create a directory with a key and a certificate for each node, unless all of them exist already.

    The certificates come from a new authority whose key is discarded at once. Raises ConfigError if only some of
    the certificates exist, or if the directory cannot be written.
    """
    from shoal.security.certificates import make_ca
    from shoal.security.identity import CERTIFICATE_FILE, issue

    places = {node_id: directory / node_id for node_id in node_ids}
    existing = [node_id for node_id, place in places.items() if (place / CERTIFICATE_FILE).exists()]
    if existing and len(existing) < len(places):
        raise ConfigError(
            "--nodes", f"{directory} has certificates for {len(existing)} nodes: start that many nodes"
        )
    if not existing:
        authority = make_ca(f"local-{secrets.token_hex(4)}")
        try:
            for node_id, place in places.items():
                issue(authority, node_id, place)
        except OSError as error:
            reason = error.strerror or error
            raise ConfigError(
                "--data-dir",
                f"{directory.parent} cannot be used: {reason}; correct its permissions, or choose another directory",
            ) from error
    return places


def free_ports(count: int) -> list[int]:
    """Return `count` distinct free loopback ports.

    They are below the ephemeral range, so that no outgoing connection can take the port of a stopped node.
    """
    found: list[int] = []
    while len(found) < count:
        port = _PORTS.start + secrets.randbelow(len(_PORTS))
        if port not in found and _reserve(port):
            found.append(port)
    return found


def _reserve(port: int) -> bool:
    """Reserve `port` for about a minute, and return whether it was free.

    The port is reserved by leaving a closed connection on it in TIME_WAIT. Other calls of this function then fail to
    bind it, but servers can, because they set SO_REUSEADDR.
    """
    with socket.socket() as probe, socket.socket() as client:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            return False
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.listen(1)
        probe.settimeout(0)
        client.settimeout(0)
        client.connect_ex(("127.0.0.1", port))
        # On some systems the connection cannot be accepted yet. The bind succeeded, so report the port as free anyway.
        with suppress(BlockingIOError):
            probe.accept()[0].close()
    return True


def free_port() -> int:
    """Return one loopback port that is currently free."""
    return free_ports(1)[0]
