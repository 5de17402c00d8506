"""Builds the configuration from the command line, the environment and a TOML file, in this order of precedence.

`CONFIGURATION` lists all keys. A key `a.b` is `b` in the TOML table `[a]`, or the variable `SHOAL_A_B`. An empty
variable counts as not set. An unknown `SHOAL_...` variable causes only a warning, because Kubernetes sets such
variables for a service named shoal.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from os.path import normpath
from pathlib import PurePath
from typing import Any, Final

import msgspec

from shoal.config.converters import (
    Converter,
    choice,
    matching,
    one_line,
    parse_toml,
    several,
    to_address,
    to_archives,
    to_boolean,
    to_interval_s,
    to_nats_servers,
    to_origin,
    to_path,
    to_reachable,
    whole,
)
from shoal.config.settings import (
    DEFAULT_JETSTREAM_CLUSTER,
    DEFAULT_STORE,
    Config,
    DiscoveryConfig,
    HttpConfig,
    Mode,
    NatsConfig,
    StorageConfig,
    StoreConfig,
    StoreSettings,
)
from shoal.errors import ConfigError
from shoal.types import Limits

__all__ = (
    "CLUSTER_BODY_BYTES",
    "CONFIGURATION",
    "CONFIG_FILE_VARIABLE",
    "DEFAULT_JETSTREAM_CLUSTER",
    "DEFAULT_STORE",
    "Config",
    "DiscoveryConfig",
    "HttpConfig",
    "Key",
    "Mode",
    "NatsConfig",
    "StorageConfig",
    "StoreConfig",
    "StoreSettings",
    "ignored_stores",
    "load",
    "standard_form",
    "unknown_variables",
    "valid_store_name",
)

CLUSTER_BODY_BYTES: Final = 24 * 1024 * 1024
"""The maximum request body size in a cluster. An append and its metadata must fit into one frame between nodes."""
CONFIG_FILE_VARIABLE: Final = "SHOAL_CONFIG"
"""The environment variable that names the TOML file, like `--config`. The caller of `load` reads the file."""

_DAY_MS: Final = 86_400_000
_STORE_NAME: Final = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}"


def valid_store_name(name: str) -> bool:
    """Whether a name has 1 to 64 letters, digits, `_`, `.` or `-`, and does not begin with `.` or `-`."""
    return re.fullmatch(_STORE_NAME, name) is not None


class Key(msgspec.Struct, frozen=True):
    """A configuration key. `convert` validates the key's value, and `doc` is the key's description in the manual."""

    path: str
    convert: Converter
    doc: str
    option: str | None = None
    metavar: str = "N"
    """What the help shows in place of the value. The default, "N", also makes `from_text` read an integer."""
    alias: str | None = None
    """A second name that is accepted for `path`. It has no environment variable."""

    @property
    def variable(self) -> str:
        """The name of the key's environment variable."""
        return "SHOAL_" + self.path.replace(".", "_").upper()

    @property
    def default(self) -> Any:
        """The key's default value. For `store`, this is the names of the default stores."""
        value: Any = Config()
        if self.path == "store":
            return tuple(store.name for store in value.stores)
        for name in self.path.split("."):
            value = getattr(value, name)
        return value

    def from_text(self, text: str) -> Any:
        """Convert the string from an option or environment variable to a TOML value. Lists are comma-separated."""
        if self.metavar == "N":
            return int(text) if re.fullmatch(r"-?[0-9]{1,20}", text.strip()) else text
        if isinstance(self.default, tuple):
            return [part.strip() for part in text.split(",")]
        return text


_STORE = matching(_STORE_NAME, "1 to 64 letters, digits, '_', '.' or '-', not beginning with '.' or '-'")
_ID = matching(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}", "1 to 64 letters, digits, '.', '_' or '-'")
_GROUP = matching(
    r"2(2[4-9]|3[0-9])(\.(25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])){3}",
    "an IPv4 multicast address from 224.0.0.0 to 239.255.255.255",
)
_SECRET = matching(r".{16,}", "at least 16 characters, for example from `openssl rand -hex 16`")
_MS = whole(1, _DAY_MS)
_POOL = whole(1, 256)
_BYTES = whole(64 * 1024, 2**40)
_COUNT = whole(1, 1_000_000)
_MODE = choice("single", "cluster", "jetstream")
_LEVEL = choice("debug", "info", "warning", "error")
_METHODS = several(choice("multicast", "mdns", "k8s", "static"))
_HOSTS_DOC = (
    "further host names, without a port, that requests may use when the node runs without access tokens"
)
_ORIGINS_DOC = "origins of web pages that may call the node (CORS)"
_TLS_DOC = "certificate for HTTPS in a cluster: http.tls_cert, or the one in tls_dir"
_METHODS_DOC = "how nodes of a cluster find each other: multicast, mdns, k8s, static, or none"
_SERVICE = matching(r"[A-Za-z0-9]([A-Za-z0-9.-]{0,251}[A-Za-z0-9])?", "the DNS name of a headless service")
_HOST = matching(r"[a-z0-9_:]([a-z0-9_.:-]{0,251}[a-z0-9])?", "a host name in lower case, without a port")
_NATS_NAME: Final = r"[A-Za-z0-9_-]{1,64}"
_DOMAIN = matching(_NATS_NAME, "1 to 64 letters, digits, '_' or '-'")
_MONITOR = matching(r"https?://[^\s/?#@]+/?", "URLs without a user or a path, such as http://HOST:8222")
_HANDLERS = several(choice("logger", "opentelemetry"))

CONFIGURATION: Final[tuple[Key, ...]] = (
    Key("data_dir", to_path, "directory that holds all data", "--data-dir", "DIR"),
    Key("listen", to_address, "address of the HTTP API; port 0 picks a free port", "--listen", "HOST:PORT"),
    Key(
        "await_token",
        to_boolean,
        "whether a single node starts without tokens on any address, refusing all requests",
    ),
    Key(
        "peer_listen",
        to_address,
        "address for connections from other nodes; by default 0.0.0.0:4590",
        "--peer-listen",
        "HOST:PORT",
    ),
    Key(
        "advertise",
        to_reachable,
        "address at which clients reach this node, if it is not the listen address (NAT, published ports)",
        "--advertise",
        "HOST:PORT",
    ),
    Key(
        "advertise_peer",
        to_reachable,
        "address at which other nodes reach this node, if it is not the peer_listen address",
        "--advertise-peer",
        "HOST:PORT",
    ),
    Key("node_id", _ID, "name of this node; generated at the first start", "--node-id", "ID"),
    Key(
        "cluster_id",
        _ID,
        "id of the cluster; generated at the first start. "
        "In JetStream mode it is part of the NATS stream's name, and defaults to `default`",
        "--cluster-id",
        "ID",
    ),
    Key(
        "mode",
        _MODE,
        "whether this node works alone, in a cluster, or in a cluster on NATS JetStream",
        "--mode",
        "single|cluster|jetstream",
    ),
    Key(
        "bootstrap_expect",
        whole(0, 9),
        "number of nodes that form a new cluster; 0 waits to be added. By default 1, or 0 with seeds or a join token",
        "--bootstrap-expect",
    ),
    Key(
        "seeds",
        several(to_address),
        "peer address of another node, to find the cluster",
        "--seed",
        "HOST:PORT",
    ),
    Key("timeout_ms", _MS, "how long a request may wait for the store", alias="timeout"),
    Key("writer_pool_size", _POOL, "writer partitions per store; a stream stays in the same partition"),
    Key(
        "reader_pool_size",
        _POOL,
        "concurrent reads per store; slow or large reads are limited to a third of this, but no fewer than three",
    ),
    Key(
        "telemetry_handlers",
        _HANDLERS,
        "where telemetry events are sent: logger, opentelemetry",
        metavar="LIST",
    ),
    Key("log_format", choice("text", "json"), "format of log lines", "--log-format", "text|json"),
    Key("log_level", _LEVEL, "lowest level that is logged", metavar="LEVEL"),
    Key(
        "tls_dir",
        to_path,
        "directory of this node's keys: ca.pem, cert.pem, key.pem, https.pem",
        "--tls-dir",
        "DIR",
    ),
    Key(
        "join_token_file",
        to_path,
        "file with a join token for getting this node's certificate from a seed; deleted after use",
        "--join-token-file",
        "FILE",
    ),
    Key(
        "store",
        several(_STORE),
        "store to create if it is missing; the file's tables for other stores are then ignored",
        "--store",
        "NAME",
    ),
    Key("agent_socket", to_path, "Unix socket of the board's agent; firmware images set it", metavar="FILE"),
    Key(
        "archives",
        to_archives,
        "named directory to which events can be archived before they are removed",
        "--archive",
        "NAME=DIR",
    ),
    Key(
        "backup_dir",
        to_path,
        "directory on another disk in which the node keeps backups; needs a file shoal-archive",
        "--backup-dir",
        "DIR",
    ),
    Key(
        "backup_every",
        to_interval_s,
        "time between two backups, in seconds or such as 5m",
        "--backup-every",
        "INTERVAL",
    ),
    Key(
        "backup_key_file",
        to_path,
        "key with which tokens and secrets are encrypted into backup_dir; generated the first time",
        "--backup-key-file",
        "FILE",
    ),
    Key("storage.segment_bytes", whole(64 * 1024, 2**30), "size of a journal segment"),
    Key(
        "storage.reserve_bytes",
        whole(0, 2**40),
        "disk space kept free so that deletes work when the disk is full",
    ),
    Key("storage.commit_rows", _COUNT, "number of written rows after which SQLite commits"),
    Key("storage.commit_bytes", _BYTES, "number of written bytes after which SQLite commits"),
    Key("storage.commit_interval_ms", _MS, "time after which SQLite commits"),
    Key("storage.cache_bytes", _BYTES, "size of the page cache of a store's database"),
    Key("storage.wal_limit_bytes", _BYTES, "size at which SQLite's write-ahead log is checkpointed"),
    Key("storage.writer_queue_limit", _COUNT, "maximum number of appends queued in a writer partition"),
    Key("storage.witness_bytes", _BYTES, "maximum size of a witness's journal; at least two segments"),
    Key(
        "limits.body_bytes",
        whole(1024, 2**30),
        "maximum size of a request body, at least limits.event_bytes; capped at 512 MiB",
    ),
    Key("limits.event_bytes", whole(1, 2**30), "maximum size of an event; capped at 512 MiB"),
    Key("limits.events_per_append", _COUNT, "maximum number of events in an append"),
    Key("limits.page_events", _COUNT, "maximum number of events in a page"),
    Key("limits.page_bytes", whole(1024, 2**30), "maximum size of the events in a page"),
    Key("limits.stream_id_bytes", whole(1, 4096), "maximum length of a stream id"),
    Key("limits.event_type_bytes", whole(1, 4096), "maximum length of an event type"),
    Key("limits.event_id_bytes", whole(36, 4096), "maximum length of an event id"),
    Key("limits.tags_per_event", whole(0, 10_000), "maximum number of tags of an event"),
    Key("limits.tag_bytes", whole(1, 4096), "maximum length of a tag"),
    Key("limits.depth", whole(1, 256), "maximum nesting of JSON and CBOR values"),
    Key("limits.query_items", whole(1, 10_000), "maximum number of items in a query"),
    Key("limits.writes_per_append", whole(1, 10_000), "maximum number of streams in an append"),
    Key("limits.subscriptions", whole(1, 100_000), "maximum number of subscriptions of a store"),
    Key("limits.selector_bytes", whole(16, 1_000_000), "maximum size of a subscription's selector"),
    Key("limits.subscription_name_bytes", whole(1, 256), "maximum length of a subscription's name"),
    Key("http.header_timeout_ms", _MS, "how long a client may take to send the headers of a request"),
    Key(
        "http.body_timeout_ms",
        _MS,
        "how long a client may take to send a body; by default, for as long as it keeps up 8 kbit/s",
    ),
    Key("http.max_connections", whole(1, 65_536), "maximum number of open connections"),
    Key("http.heartbeat_ms", _MS, "interval between keep-alive comments on an idle event stream (SSE)"),
    Key("http.max_stores", whole(1, 1024), "maximum number of stores on a node"),
    Key("http.page", to_boolean, "whether the web page is served at /", metavar="true|false"),
    Key("http.allowed_hosts", several(_HOST), _HOSTS_DOC, metavar="LIST"),
    Key("http.allowed_origins", several(to_origin), _ORIGINS_DOC, metavar="LIST"),
    Key("http.tls", choice("certificate", "cluster"), _TLS_DOC, metavar="certificate|cluster"),
    Key("http.tls_cert", to_path, "certificate chain for HTTPS (PEM)", metavar="FILE"),
    Key("http.tls_key", to_path, "private key of http.tls_cert (PEM)", metavar="FILE"),
    Key("discovery.methods", _METHODS, _METHODS_DOC, "--discovery", "LIST", "discovery.method"),
    Key("discovery.port", whole(1, 65_535), "UDP port of the multicast beacons"),
    Key("discovery.multicast_addr", _GROUP, "multicast group of the beacons", metavar="ADDRESS"),
    Key(
        "discovery.device_port",
        whole(0, 65_535),
        "UDP port for discovery requests from microcontrollers; 0 disables it",
    ),
    Key(
        "discovery.interval_ms",
        whole(100, _DAY_MS),
        "interval for sending multicast beacons and for looking up other nodes",
    ),
    Key(
        "discovery.k8s_service",
        _SERVICE,
        "headless Kubernetes service whose DNS records list the nodes",
        metavar="NAME",
    ),
    Key(
        "discovery.secret",
        _SECRET,
        "shared key that signs multicast discovery messages; the key is never sent",
        metavar="TEXT",
    ),
    Key("discovery.secret_file", to_path, "file that contains discovery.secret", "--secret-file", "FILE"),
    Key("nats.servers", to_nats_servers, "URLs of the NATS servers; tls:// requires TLS", "--nats", "URLS"),
    Key(
        "nats.credentials_file",
        to_path,
        "NATS credentials file (.creds), or a file with a user's NKey seed",
        "--nats-credentials",
        "FILE",
    ),
    Key(
        "nats.ca_file",
        to_path,
        "CA that signed the NATS servers' certificates (PEM); by default any authority that the system trusts",
        "--nats-ca",
        "FILE",
    ),
    Key("nats.cert_file", to_path, "client certificate, if NATS asks for one (PEM)", metavar="FILE"),
    Key("nats.key_file", to_path, "private key of nats.cert_file (PEM)", metavar="FILE"),
    Key("nats.domain", _DOMAIN, "JetStream domain, if the servers are leaf nodes", metavar="NAME"),
    Key(
        "nats.replicas",
        whole(1, 5),
        "number of NATS servers that store the log; by default 3, or 1 on a server without a cluster",
    ),
    Key(
        "nats.stream_bytes",
        whole(2**20, 2**50),
        "size limit for each of the two NATS streams (log and object store), "
        "if the NATS account requires one",
    ),
    Key(
        "nats.monitor_urls",
        several(_MONITOR),
        "monitoring ports of all NATS servers, which show whether they sync each write",
        "--nats-monitor",
        "URLS",
    ),
    Key(
        "nats.system_credentials_file",
        to_path,
        "credentials file of the NATS system account, which shows the same as nats.monitor_urls",
        metavar="FILE",
    ),
    Key(
        "nats.sync_interval",
        choice("always"),
        "declares that all NATS servers use `sync_interval: always`, for when the node cannot check this itself",
        metavar="always",
    ),
    Key(
        "nats.allow_anonymous",
        to_boolean,
        "whether to accept a NATS server that is not on loopback and asks for no credentials",
        metavar="true|false",
    ),
    Key(
        "nats.copy_after_bytes",
        whole(1, 2**40),
        "growth of the log after which the leader copies the databases and purges old entries",
    ),
)

_STORE_KEYS: Final[Mapping[str, Converter]] = {
    "name": _STORE,
    "data_dir": to_path,
    "mode": _MODE,
    "timeout_ms": _MS,
    "writer_pool_size": _POOL,
    "reader_pool_size": _POOL,
}
_STORE_ALIASES: Final = {"id": "name", "timeout": "timeout_ms"}
_BY_NAME: Final = {name: key for key in CONFIGURATION for name in (key.path, key.alias) if name}
_SECTIONS: Final = frozenset(key.path.split(".")[0] for key in CONFIGURATION if "." in key.path)
_CLIENTS_VARIABLES = (
    "SHOAL_URL",
    "SHOAL_TOKEN",
    "SHOAL_TOKEN_FILE",
    "SHOAL_CA_FILE",
    "SHOAL_NOTIFY",
    "SHOAL_HEARTBEAT",
)
_OTHER_VARIABLES: Final = frozenset({CONFIG_FILE_VARIABLE, "SHOAL_PURE", *_CLIENTS_VARIABLES})

Values = dict[str, Any]


# --- loading


def load(
    argv_values: Mapping[str, Any],
    environ: Mapping[str, str],
    toml_text: str | None,
    complete: Callable[[Values], Values] = dict,
) -> Config:
    """Build and validate the configuration. Raises ConfigError, which names the invalid key.

    `argv_values` may use dotted keys or nested mappings. Its values may be strings or typed, and None means not given.
    `complete` gets the given values by their dotted keys, and returns those to use.
    """
    table = parse_toml(toml_text)
    tables = table.pop("stores", [])
    if "store" in table:
        raise ConfigError("store", "write each store as a table, beginning with [[stores]]")
    values = _converted(_flatten(table))
    values |= _converted(_from_environ(environ), from_environ=True)
    values |= _converted(_read_texts(_flatten(argv_values)))
    names = values.get("store")
    values = complete(values)
    default_names = values.pop("store", None)
    # Stores that only `complete` has named give way to the [[stores]] tables. Those that the user named do not.
    stores = _stores(tables, names if tables else default_names, values.get("mode", "single"))
    return _check(_build(values, stores))


def standard_form(name: str, value: Any) -> Any:
    """Return a key's value as every release reads it: a choice in lower case, a number or boolean without quotes.

    An unknown key's value and an invalid value are returned unchanged, for `load` to report.
    """
    try:
        converted = _BY_NAME[name].convert(_read_texts({name: value})[name])
    except (KeyError, ValueError):
        return value
    if isinstance(converted, tuple):
        return list(converted)
    return converted if isinstance(converted, int | str) else value


def unknown_variables(environ: Mapping[str, str]) -> list[str]:
    """The variables that begin with `SHOAL_` and are not known to shoald."""
    known = {key.variable for key in CONFIGURATION} | _OTHER_VARIABLES
    return sorted(name for name in environ if name.startswith("SHOAL_") and name not in known)


def ignored_stores(toml_text: str | None, config: Config) -> list[str]:
    """The stores whose own settings in the file are not used, because `--store` has named only other stores."""
    in_file = _stores(parse_toml(toml_text).get("stores", []), None, config.mode)
    return [store.name for store in in_file if store not in (*config.stores, StoreConfig(store.name))]


def _flatten(table: Mapping[str, Any]) -> Values:
    flat: Values = {}
    for name, value in table.items():
        if name not in _SECTIONS:
            flat[name] = value
        elif isinstance(value, Mapping):
            flat |= {f"{name}.{inner}": entry for inner, entry in value.items()}
        else:
            raise ConfigError(name, f"write a table, beginning with [{name}]")
    return {name: value for name, value in flat.items() if value is not None}


def _from_environ(environ: Mapping[str, str]) -> Values:
    given = {key: environ.get(key.variable, "") for key in CONFIGURATION}
    return {key.path: key.from_text(text) for key, text in given.items() if text}


def _read_texts(flat: Values) -> Values:
    texts = {name: value for name, value in flat.items() if name in _BY_NAME and isinstance(value, str)}
    return flat | {name: _BY_NAME[name].from_text(text) for name, text in texts.items()}


def _converted(flat: Values, *, from_environ: bool = False) -> Values:
    values: Values = {}
    for name, raw in flat.items():
        key = _BY_NAME.get(name)
        if key is None:
            raise ConfigError(one_line(name), _unknown(name, _BY_NAME))
        if key.path in values:
            raise ConfigError(name, f"means the same as {key.path}: keep one of them")
        values[key.path] = _convert(key.variable if from_environ else name, key.convert, raw)
    return values


def _convert(label: str, convert: Converter, raw: Any) -> Any:
    try:
        return convert(raw)
    except ValueError as error:
        may_hold_secret = re.search(r"secret|nats.(servers|monitor|.*credentials|key)", label, re.IGNORECASE)
        given = "" if may_hold_secret else f", not {one_line(repr(raw))}"
        raise ConfigError(label, f"{error}{given}") from error


def _stores(tables: Any, names: Sequence[str] | None, mode: str) -> tuple[StoreConfig, ...]:
    if not isinstance(tables, list) or not all(isinstance(table, dict) for table in tables):
        raise ConfigError("stores", "write each store as a table, beginning with [[stores]]")
    stores: dict[str, StoreConfig] = {}
    for index, table in enumerate(tables):
        store = _store(f"stores[{index}]", table, mode)
        if store.name in stores:
            raise ConfigError(f"stores[{index}].name", f"{store.name!r} is given twice: keep one of them")
        stores[store.name] = store
    if names is None:
        return tuple(stores.values()) or (StoreConfig(DEFAULT_STORE),)
    if not names:
        raise ConfigError("store", "specify at least one store")
    return tuple(stores.get(name, StoreConfig(name)) for name in names)


def _store(label: str, table: Values, mode: str) -> StoreConfig:
    values: Values = {}
    for given, raw in table.items():
        name = _STORE_ALIASES.get(given, given)
        if name not in _STORE_KEYS:
            raise ConfigError(f"{label}.{one_line(given)}", _unknown(given, _STORE_KEYS))
        if name in values:
            raise ConfigError(f"{label}.{given}", f"means the same as {name}: keep one of them")
        values[name] = _convert(f"{label}.{given}", _STORE_KEYS[name], raw)
    if "name" not in values:
        raise ConfigError(f"{label}.name", "give the store a name")
    if values.pop("mode", mode) != mode:
        raise ConfigError(f"{label}.mode", f"set it to the node's mode, {mode!r}, or leave it out")
    return StoreConfig(**values)


def _build(values: Values, stores: tuple[StoreConfig, ...]) -> Config:
    parts: dict[str, Values] = {section: {} for section in ("", *_SECTIONS)}
    for path, value in values.items():
        section, _, name = path.rpartition(".")
        parts[section][name] = value
    tls_dir = parts[""].get("tls_dir")
    # The keys in `tls_dir` also serve HTTPS. Every member of a cluster has such keys, so there it must be asked for.
    if tls_dir is not None and (parts[""].get("mode") != "cluster" or parts["http"].get("tls") == "cluster"):
        parts["http"] = {"tls_cert": tls_dir / "cert.pem", "tls_key": tls_dir / "key.pem"} | parts["http"]
    if parts[""].get("mode") == "jetstream":
        parts[""].setdefault("cluster_id", DEFAULT_JETSTREAM_CLUSTER)
    return Config(
        **parts[""],
        stores=stores,
        storage=StorageConfig(**parts["storage"]),
        limits=Limits(**parts["limits"]),
        http=HttpConfig(**parts["http"]),
        discovery=DiscoveryConfig(**parts["discovery"]),
        nats=NatsConfig(**parts["nats"]),
    )


def _check(config: Config) -> Config:
    """Check the constraints that involve more than one key."""
    http = config.http
    discovery = config.discovery
    limits = config.limits
    in_cluster = config.mode == "cluster"
    secrets = [secret for secret in (discovery.secret, discovery.secret_file) if secret is not None]
    if config.bootstrap_expect not in {None, 1} and not in_cluster:
        raise ConfigError("bootstrap_expect", 'set mode to "cluster", or leave it out')
    if config.join_token_file is not None and not in_cluster:
        raise ConfigError("join_token_file", 'set mode to "cluster", or leave it out')
    if config.seeds and not in_cluster:
        raise ConfigError("seeds", 'set mode to "cluster", or remove the seeds')
    if http.tls == "cluster" and config.tls_dir is None:
        raise ConfigError("http.tls", "set tls_dir, the directory of the node's keys")
    if (http.tls_cert is None) != (http.tls_key is None):
        missing = "http.tls_cert" if http.tls_cert is None else "http.tls_key"
        raise ConfigError(missing, "set both the certificate and its key")
    if limits.event_bytes > limits.body_bytes:
        raise ConfigError("limits.event_bytes", f"must be at most limits.body_bytes ({limits.body_bytes})")
    key = config.backup_key_file
    disk = config.backup_dir
    if key and disk and PurePath(normpath(key)).is_relative_to(normpath(disk)):
        raise ConfigError(
            "backup_key_file", "keep it outside backup_dir, or whoever has the disk can read the secrets"
        )
    if len(secrets) > 1:
        raise ConfigError("discovery.secret", "is also given by discovery.secret_file: keep one of them")
    if in_cluster and "multicast" in discovery.methods and not secrets:
        raise ConfigError(
            "discovery.secret", "set it or discovery.secret_file, or set discovery.methods to none"
        )
    if in_cluster and "k8s" in discovery.methods and discovery.k8s_service is None:
        raise ConfigError("discovery.k8s_service", "set it to the nodes' headless service, or disable k8s")
    if config.mode != "single" and limits.body_bytes > CLUSTER_BODY_BYTES:
        raise ConfigError("limits.body_bytes", f"must be at most {CLUSTER_BODY_BYTES} in a cluster")
    if len(config.stores) > http.max_stores:
        raise ConfigError(
            "http.max_stores", f"must be at least {len(config.stores)}, the number of configured stores"
        )
    _check_nats(config)
    return config


def _check_nats(config: Config) -> None:
    nats = config.nats
    if config.mode != "jetstream":
        if nats.servers:
            raise ConfigError("nats.servers", 'set mode to "jetstream", or leave it out of the configuration')
        return
    if not nats.servers:
        raise ConfigError("nats.servers", "name the NATS servers, such as --nats nats://127.0.0.1:4222")
    if re.fullmatch(_NATS_NAME, config.cluster_id or "") is None:
        raise ConfigError("cluster_id", "write it without '.', which NATS does not allow in a stream's name")
    if (nats.cert_file is None) != (nats.key_file is None):
        missing = "nats.cert_file" if nats.cert_file is None else "nats.key_file"
        raise ConfigError(missing, "set both the certificate and its key")
    # Every URL with credentials must have the same credentials as the first URL. This also catches an unescaped comma
    # in a password, which splits the URL in two and would leak part of the password into the log.
    logins = [url.partition("//")[2].rpartition("@")[0] for url in nats.servers]
    if not set(logins) <= {logins[0], ""}:
        raise ConfigError(
            "nats.servers",
            "use the same password or token in every server URL, and write a comma in a password as %2C",
        )
    if nats.replicas == 2:
        raise ConfigError(
            "nats.replicas", "use 3 replicas, because with 2 the loss of either server stops the log"
        )


def _unknown(name: str, known: Mapping[str, Any]) -> str:
    import difflib

    close = difflib.get_close_matches(name[:80], known, n=1)
    return f"is not known, did you mean {close[0]}?" if close else "is not known, remove it"
