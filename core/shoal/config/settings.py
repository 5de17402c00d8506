"""The settings of a node as immutable values. `shoal.config` derives its keys from these declarations.

A setting's `Annotated` has its description for the manual, and then any of these:

- The lowest and highest value of an integer, or a converter. A path, a boolean and a `Literal` need neither.
- Its `Option`, and its `Alias`.
"""

import re
from pathlib import Path
from typing import Annotated, Final, Literal, NamedTuple

import msgspec

from shoal.base.address import is_loopback, split_address
from shoal.base.timeouts import STORE_MS
from shoal.config.converters import (
    choice,
    matching,
    several,
    to_address,
    to_archives,
    to_interval_s,
    to_nats_servers,
    to_origin,
    to_reachable,
)
from shoal.types import Limits

Mode = Literal["single", "cluster", "jetstream"]

DEFAULT_STORE: Final = "main"
DEFAULT_JETSTREAM_CLUSTER: Final = "default"
HTTPS_ADVICE: Final = (
    'set SHOAL_HTTP_TLS=cluster, or http.tls = "cluster" in the configuration, and restart one node at a time. '
    "Clients then need https:// URLs, and the cluster's ca.pem in SHOAL_CA_FILE"
)
"""How to make a cluster's nodes serve HTTPS with the certificates that they have."""
STORE_NAME: Final = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}"
NATS_NAME: Final = r"[A-Za-z0-9_-]{1,64}"
_MIB: Final = 1024 * 1024

to_store_name = matching(
    STORE_NAME, "1 to 64 letters, digits, '_', '.' or '-', not beginning with '.' or '-'"
)
_ID = matching(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}", "1 to 64 letters, digits, '.', '_' or '-'")
_GROUP = matching(
    r"2(2[4-9]|3[0-9])(\.(25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])){3}",
    "an IPv4 multicast address from 224.0.0.0 to 239.255.255.255",
)
_SECRET = matching(r".{16,}", "at least 16 characters, for example from `openssl rand -hex 16`")
_MS = (1, 86_400_000)
_POOL = (1, 256)
_BYTES = (64 * 1024, 2**40)
_COUNT = (1, 1_000_000)
_LEVEL = choice("debug", "info", "warning", "error")
_METHODS = several(choice("multicast", "mdns", "k8s", "static"))
_SERVICE = matching(r"[A-Za-z0-9]([A-Za-z0-9.-]{0,251}[A-Za-z0-9])?", "the DNS name of a headless service")
_HOST = matching(r"[a-z0-9_:]([a-z0-9_.:-]{0,251}[a-z0-9])?", "a host name in lower case, without a port")
_DOMAIN = matching(NATS_NAME, "1 to 64 letters, digits, '_' or '-'")
_MONITOR = matching(r"https?://[^\s/?#@]+/?", "URLs without a user or a path, such as http://HOST:8222")
_HANDLERS = several(choice("logger", "opentelemetry"))


class Option(NamedTuple):
    """A setting's option of `shoald`, and what the help shows in place of the value."""

    name: str
    metavar: str


class Alias(NamedTuple):
    """A second name of a setting, which a configuration file may have. It has no environment variable."""

    path: str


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

    segment_bytes: Annotated[int, "size of a journal segment", (64 * 1024, 2**30)] = 16 * _MIB
    reserve_bytes: Annotated[
        int, "disk space kept free so that deletes work when the disk is full", (0, 2**40)
    ] = 32 * _MIB
    commit_rows: Annotated[int, "number of written rows after which SQLite commits", _COUNT] = 5000
    commit_bytes: Annotated[int, "number of written bytes after which SQLite commits", _BYTES] = 8 * _MIB
    commit_interval_ms: Annotated[int, "time after which SQLite commits", _MS] = 3_600_000
    cache_bytes: Annotated[int, "size of the page cache of a store's database", _BYTES] = 8 * _MIB
    wal_limit_bytes: Annotated[int, "size at which SQLite's write-ahead log is checkpointed", _BYTES] = (
        64 * _MIB
    )
    writer_queue_limit: Annotated[int, "maximum number of appends queued in a writer partition", _COUNT] = (
        20_000
    )
    witness_bytes: Annotated[int, "maximum size of a witness's journal; at least two segments", _BYTES] = (
        1024 * _MIB
    )


class HttpConfig(msgspec.Struct, frozen=True):
    """Timeouts, limits and certificates of the HTTP server."""

    header_timeout_ms: Annotated[int, "how long a client may take to send the headers of a request", _MS] = (
        10_000
    )
    body_timeout_ms: Annotated[
        int | None,
        "how long a client may take to send a body; by default, for as long as it keeps up 8 kbit/s",
        _MS,
    ] = None
    max_connections: Annotated[int, "maximum number of open connections", (1, 65_536)] = 1024
    heartbeat_ms: Annotated[
        int, "interval between keep-alive comments on an idle event stream (SSE)", _MS
    ] = 15_000
    max_stores: Annotated[int, "maximum number of stores on a node", (1, 1024)] = 64
    tls: Annotated[
        Literal["certificate", "cluster", "auto"],
        "certificate for HTTPS: http.tls_cert, the cluster's in tls_dir, or one that the node signs itself",
    ] = "certificate"
    allowed_hosts: Annotated[
        tuple[str, ...],
        "further host names, without a port, that requests may use when the node runs without access tokens",
        several(_HOST),
    ] = ()
    allowed_origins: Annotated[
        tuple[str, ...], "origins of web pages that may call the node (CORS)", several(to_origin)
    ] = ()
    tls_cert: Annotated[Path | None, "certificate chain for HTTPS (PEM)"] = None
    tls_key: Annotated[Path | None, "private key of http.tls_cert (PEM)"] = None
    page: Annotated[bool, "whether the web page is served at /"] = True
    plain_line_protocol: Annotated[
        bool,
        "whether a node with HTTPS accepts line protocol over plain HTTP, with a token of the role append",
    ] = False


class DiscoveryConfig(msgspec.Struct, frozen=True):
    """How nodes find each other. If `methods` is empty, nodes use only seeds and addresses that they already know."""

    methods: Annotated[
        tuple[str, ...],
        "how nodes of a cluster find each other: multicast, mdns, k8s, static, or none",
        _METHODS,
        Option("--discovery", "LIST"),
        Alias("discovery.method"),
    ] = ("multicast",)
    port: Annotated[int, "UDP port of the multicast beacons", (1, 65_535)] = 45892
    multicast_addr: Annotated[str, "multicast group of the beacons", _GROUP] = "239.255.0.1"
    interval_ms: Annotated[
        int, "interval for sending multicast beacons and for looking up other nodes", (100, 86_400_000)
    ] = 5000
    k8s_service: Annotated[
        str | None, "headless Kubernetes service whose DNS records list the nodes", _SERVICE
    ] = None
    secret: Annotated[
        str | None, "shared key that signs multicast discovery messages; the key is never sent", _SECRET
    ] = None
    secret_file: Annotated[
        Path | None, "file that contains discovery.secret", Option("--secret-file", "FILE")
    ] = None
    device_port: Annotated[
        int, "UDP port for discovery requests from microcontrollers; 0 disables it", (0, 65_535)
    ] = 4593

    def __repr__(self) -> str:
        """Hide the secret, because the result may be logged."""
        hidden = None if self.secret is None else "***"
        return f"DiscoveryConfig({self.methods}, {self.multicast_addr}:{self.port}, secret={hidden})"


class NatsConfig(msgspec.Struct, frozen=True):
    """The settings for `jetstream` mode: how to connect to NATS, and how the operator says the servers are set up."""

    servers: Annotated[
        tuple[str, ...],
        "URLs of the NATS servers; tls:// requires TLS",
        to_nats_servers,
        Option("--nats", "URLS"),
    ] = ()
    credentials_file: Annotated[
        Path | None,
        "NATS credentials file (.creds), or a file with a user's NKey seed",
        Option("--nats-credentials", "FILE"),
    ] = None
    ca_file: Annotated[
        Path | None,
        "CA that signed the NATS servers' certificates (PEM); by default any authority that the system trusts",
        Option("--nats-ca", "FILE"),
    ] = None
    cert_file: Annotated[Path | None, "client certificate, if NATS asks for one (PEM)"] = None
    key_file: Annotated[Path | None, "private key of nats.cert_file (PEM)"] = None
    domain: Annotated[str | None, "JetStream domain, if the servers are leaf nodes", _DOMAIN] = None
    replicas: Annotated[
        int | None,
        "number of NATS servers that store the log; by default 3, or 1 on a server without a cluster",
        (1, 5),
    ] = None
    stream_bytes: Annotated[
        int | None,
        "size limit for each of the two NATS streams (log and object store), if the NATS account requires one",
        (2**20, 2**50),
    ] = None
    monitor_urls: Annotated[
        tuple[str, ...],
        "monitoring ports of all NATS servers, which show whether they sync each write",
        several(_MONITOR),
        Option("--nats-monitor", "URLS"),
    ] = ()
    system_credentials_file: Annotated[
        Path | None, "credentials file of the NATS system account, which shows the same as nats.monitor_urls"
    ] = None
    sync_interval: Annotated[
        Literal["always"] | None,
        "declares that all NATS servers use `sync_interval: always`, for when the node cannot check this itself",
    ] = None
    allow_anonymous: Annotated[
        bool, "whether to accept a NATS server that is not on loopback and asks for no credentials"
    ] = False
    copy_after_bytes: Annotated[
        int,
        "growth of the log after which the leader copies the databases and purges old entries",
        (1, 2**40),
    ] = 64 * _MIB

    @property
    def addresses(self) -> tuple[str, ...]:
        """The URLs of the servers without passwords and tokens. Only these may be shown."""
        return tuple(re.sub(r"//.*@", "//", url) for url in self.servers)

    def __repr__(self) -> str:
        """Hide passwords and tokens, because the result may be logged."""
        return f"NatsConfig({self.addresses})"


class Config(msgspec.Struct, frozen=True):
    """The whole configuration of a node."""

    data_dir: Annotated[Path, "directory that holds all data", Option("--data-dir", "DIR")] = Path(
        "shoal-data"
    )
    listen: Annotated[
        str, "address of the HTTP API; port 0 picks a free port", to_address, Option("--listen", "HOST:PORT")
    ] = "127.0.0.1:4589"
    peer_listen: Annotated[
        str | None,
        "address for connections from other nodes; by default 0.0.0.0:4590",
        to_address,
        Option("--peer-listen", "HOST:PORT"),
    ] = None
    advertise: Annotated[
        str | None,
        "address at which clients reach this node, if it is not the listen address (NAT, published ports)",
        to_reachable,
        Option("--advertise", "HOST:PORT"),
    ] = None
    advertise_peer: Annotated[
        str | None,
        "address at which other nodes reach this node, if it is not the peer_listen address",
        to_reachable,
        Option("--advertise-peer", "HOST:PORT"),
    ] = None
    node_id: Annotated[
        str | None, "name of this node; generated at the first start", _ID, Option("--node-id", "ID")
    ] = None
    cluster_id: Annotated[
        str | None,
        "id of the cluster; generated at the first start. In JetStream mode it is part of the NATS stream's "
        "name, and defaults to `default`",
        _ID,
        Option("--cluster-id", "ID"),
    ] = None
    mode: Annotated[
        Mode,
        "whether this node works alone, in a cluster, or in a cluster on NATS JetStream",
        Option("--mode", "single|cluster|jetstream"),
    ] = "single"
    bootstrap_expect: Annotated[
        int | None,
        "number of nodes that form a new cluster; 0 waits to be added. By default 1, or 0 with seeds or a join token",
        (0, 9),
        Option("--bootstrap-expect", "N"),
    ] = None
    seeds: Annotated[
        tuple[str, ...],
        "peer address of another node, to find the cluster",
        several(to_address),
        Option("--seed", "HOST:PORT"),
    ] = ()
    timeout_ms: Annotated[int, "how long a request may wait for the store", _MS, Alias("timeout")] = STORE_MS
    writer_pool_size: Annotated[
        int, "writer partitions per store; a stream stays in the same partition", _POOL
    ] = 10
    reader_pool_size: Annotated[
        int,
        "concurrent reads per store; slow or large reads are limited to a third of this, but no fewer than three",
        _POOL,
    ] = 10
    telemetry_handlers: Annotated[
        tuple[str, ...], "where telemetry events are sent: logger, opentelemetry", _HANDLERS
    ] = ("logger",)
    log_format: Annotated[
        Literal["text", "json"], "format of log lines", Option("--log-format", "text|json")
    ] = "text"
    log_level: Annotated[str, "lowest level that is logged", _LEVEL] = "info"
    tls_dir: Annotated[
        Path | None,
        "directory of this node's keys: ca.pem, cert.pem, key.pem, https.pem",
        Option("--tls-dir", "DIR"),
    ] = None
    join_token_file: Annotated[
        Path | None,
        "file with a join token for getting this node's certificate from a seed; deleted after use",
        Option("--join-token-file", "FILE"),
    ] = None
    stores: Annotated[
        tuple[StoreConfig, ...],
        "store to create if it is missing; the file's tables for other stores are then ignored",
        several(to_store_name),
        Option("--store", "NAME"),
    ] = (StoreConfig(DEFAULT_STORE),)
    storage: StorageConfig = StorageConfig()
    limits: Limits = Limits()
    http: HttpConfig = HttpConfig()
    discovery: DiscoveryConfig = DiscoveryConfig()
    nats: NatsConfig = NatsConfig()
    agent_socket: Annotated[Path | None, "Unix socket of the board's agent; firmware images set it"] = None
    archives: Annotated[
        dict[str, Path],
        "named directory to which events can be archived before they are removed",
        to_archives,
        Option("--archive", "NAME=DIR"),
    ] = {}
    backup_dir: Annotated[
        Path | None,
        "directory on another disk in which the node keeps backups; needs a file shoal-archive",
        Option("--backup-dir", "DIR"),
    ] = None
    backup_every: Annotated[
        float,
        "time between two backups, in seconds or such as 5m",
        to_interval_s,
        Option("--backup-every", "INTERVAL"),
    ] = 60
    backup_key_file: Annotated[
        Path | None,
        "key with which tokens and secrets are encrypted into backup_dir; generated the first time",
        Option("--backup-key-file", "FILE"),
    ] = None
    await_token: Annotated[
        bool, "whether a single node starts without tokens on any address, refusing all requests"
    ] = False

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
        # Every member has a certificate in `tls_dir` for its peers. With another value of `http.tls`, loading the
        # configuration sets `tls_cert`, so `tls_cert` alone tells whether HTTPS is on.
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
