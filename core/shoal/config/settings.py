"""The settings of a node as immutable values, with their defaults."""

# Each setting is explained in docs/reference/configuration.md.

from __future__ import annotations

import re
from pathlib import Path
from typing import Final, Literal

import msgspec

from shoal.base.address import is_loopback, split_address
from shoal.base.timeouts import STORE_MS
from shoal.types import Limits

Mode = Literal["single", "cluster", "jetstream"]

DEFAULT_STORE: Final = "main"
DEFAULT_JETSTREAM_CLUSTER: Final = "default"
HTTPS_ADVICE: Final = (
    'set SHOAL_HTTP_TLS=cluster, or http.tls = "cluster" in the configuration, and restart one node at a time. '
    "Clients then need https:// URLs, and the cluster's ca.pem in SHOAL_CA_FILE"
)
"""How to make a cluster's nodes serve HTTPS with the certificates that they have."""
# This sentence follows `HTTPS_ADVICE` if the cluster may have microcontrollers, which must change to HTTPS too.
CABLE_ADVICE: Final = "Each microcontroller then needs a cable, for `shoal mp provision` and `deploy`"
_MIB: Final = 1024 * 1024


class StoreConfig(msgspec.Struct, frozen=True):
    """A store that is opened at startup. A setting that is None is inherited from the node."""

    name: str
    data_dir: Path | None = None
    timeout_ms: int | None = None
    writer_pool_size: int | None = None
    reader_pool_size: int | None = None


class StoreSettings(msgspec.Struct, frozen=True):
    """The effective settings of a store, in which unset values have been filled in from the node's settings."""

    name: str
    data_dir: Path
    timeout_ms: int
    writer_pool_size: int
    reader_pool_size: int


class StorageConfig(msgspec.Struct, frozen=True):
    """Settings of the journal and the databases, which affect flash wear, memory and disk space."""

    segment_bytes: int = 16 * _MIB
    reserve_bytes: int = 32 * _MIB
    commit_rows: int = 5000
    commit_bytes: int = 8 * _MIB
    commit_interval_ms: int = 3_600_000
    cache_bytes: int = 8 * _MIB
    wal_limit_bytes: int = 64 * _MIB
    writer_queue_limit: int = 20_000
    witness_bytes: int = 1024 * _MIB


class HttpConfig(msgspec.Struct, frozen=True):
    """Timeouts, limits and certificates of the HTTP server."""

    header_timeout_ms: int = 10_000
    body_timeout_ms: int | None = None
    max_connections: int = 1024
    heartbeat_ms: int = 15_000
    max_stores: int = 64
    tls: Literal["certificate", "cluster"] = "certificate"
    allowed_hosts: tuple[str, ...] = ()
    allowed_origins: tuple[str, ...] = ()
    tls_cert: Path | None = None
    tls_key: Path | None = None
    page: bool = True


class DiscoveryConfig(msgspec.Struct, frozen=True):
    """How nodes find each other. If `methods` is empty, nodes use only seeds and addresses that they already know."""

    methods: tuple[str, ...] = ("multicast",)
    port: int = 45892
    multicast_addr: str = "239.255.0.1"
    interval_ms: int = 5000
    k8s_service: str | None = None
    secret: str | None = None
    secret_file: Path | None = None
    device_port: int = 4593

    def __repr__(self) -> str:
        """Hide the secret, because the result may be logged."""
        hidden = None if self.secret is None else "***"
        return f"DiscoveryConfig({self.methods}, {self.multicast_addr}:{self.port}, secret={hidden})"


class NatsConfig(msgspec.Struct, frozen=True):
    """The settings for `jetstream` mode: how to connect to NATS, and how the operator says the servers are set up."""

    servers: tuple[str, ...] = ()
    credentials_file: Path | None = None
    ca_file: Path | None = None
    cert_file: Path | None = None
    key_file: Path | None = None
    domain: str | None = None
    replicas: int | None = None
    stream_bytes: int | None = None
    monitor_urls: tuple[str, ...] = ()
    system_credentials_file: Path | None = None
    sync_interval: Literal["always"] | None = None
    allow_anonymous: bool = False
    copy_after_bytes: int = 64 * _MIB

    @property
    def addresses(self) -> tuple[str, ...]:
        """The URLs of the servers without passwords and tokens. Only these may be shown."""
        return tuple(re.sub(r"//.*@", "//", url) for url in self.servers)

    def __repr__(self) -> str:
        """Hide passwords and tokens, because the result may be logged."""
        return f"NatsConfig({self.addresses})"


class Config(msgspec.Struct, frozen=True):
    """The whole configuration of a node."""

    data_dir: Path = Path("shoal-data")
    listen: str = "127.0.0.1:4589"
    peer_listen: str | None = None
    advertise: str | None = None
    advertise_peer: str | None = None
    node_id: str | None = None
    cluster_id: str | None = None
    mode: Mode = "single"
    bootstrap_expect: int | None = None
    seeds: tuple[str, ...] = ()
    timeout_ms: int = STORE_MS
    writer_pool_size: int = 10
    reader_pool_size: int = 10
    telemetry_handlers: tuple[str, ...] = ("logger",)
    log_format: Literal["text", "json"] = "text"
    log_level: str = "info"
    tls_dir: Path | None = None
    join_token_file: Path | None = None
    stores: tuple[StoreConfig, ...] = (StoreConfig(DEFAULT_STORE),)
    storage: StorageConfig = StorageConfig()
    limits: Limits = Limits()
    http: HttpConfig = HttpConfig()
    discovery: DiscoveryConfig = DiscoveryConfig()
    nats: NatsConfig = NatsConfig()
    agent_socket: Path | None = None
    archives: dict[str, Path] = {}
    backup_dir: Path | None = None
    backup_every: float = 60
    """In seconds."""
    backup_key_file: Path | None = None
    await_token: bool = False

    def store(self, name: str) -> StoreSettings:
        """Return the effective settings of the store `name`, even if the configuration does not list that store."""
        own = next((store for store in self.stores if store.name == name), StoreConfig(name))
        return StoreSettings(
            name=name,
            data_dir=self.data_dir if own.data_dir is None else own.data_dir,
            timeout_ms=own.timeout_ms or self.timeout_ms,
            writer_pool_size=own.writer_pool_size or self.writer_pool_size,
            reader_pool_size=own.reader_pool_size or self.reader_pool_size,
        )

    @property
    def plain_http(self) -> bool:
        """Whether this node of a cluster serves other machines without HTTPS, although it has a certificate."""
        # Every member has a certificate in `tls_dir` for its peers. With `http.tls = "cluster"`, loading the
        # configuration sets `tls_cert` to that file, so `tls_cert` alone tells whether HTTPS is on.
        unencrypted = self.mode == "cluster" and self.http.tls_cert is None
        return unencrypted and not is_loopback(split_address(self.listen)[0])

    @property
    def initial_cluster_size(self) -> int:
        """The initial size of the cluster that this node forms, or 0 if the node waits to be added to a cluster.

        The default is 0 for a node with seeds or a join token, and otherwise 1.
        """
        if self.bootstrap_expect is not None:
            return self.bootstrap_expect
        return 0 if self.seeds or self.join_token_file is not None else 1
