"""Builds the configuration from the command line, the environment and a TOML file, in this order of precedence.

`CONFIGURATION` lists all keys, which `shoal.config.settings` declares.
A key `a.b` is `b` in the TOML table `[a]`, or the variable `SHOAL_A_B`. An empty
variable counts as not set. A variable that is nearly a key's is refused. Any other unknown `SHOAL_...` variable causes
only a warning, because Kubernetes sets such variables for a service named shoal.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from os.path import normpath
from pathlib import Path, PurePath
from typing import Any, Final, Literal, get_args, get_origin, get_type_hints

import msgspec

from shoal.config.converters import Converter, choice, one_line, parse_toml, to_boolean, to_path, whole
from shoal.config.misspelt_variables import refuse_misspelt
from shoal.config.settings import (
    DEFAULT_JETSTREAM_CLUSTER,
    DEFAULT_STORE,
    NATS_NAME,
    STORE_NAME,
    Alias,
    Config,
    DiscoveryConfig,
    HttpConfig,
    Mode,
    NatsConfig,
    Option,
    StorageConfig,
    StoreConfig,
    StoreSettings,
    to_store_name,
)
from shoal.errors import ConfigError
from shoal.system.node_files import OWN_CERTIFICATE_FILE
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


def valid_store_name(name: str) -> bool:
    """Whether a name has 1 to 64 letters, digits, `_`, `.` or `-`, and does not begin with `.` or `-`."""
    return re.fullmatch(STORE_NAME, name) is not None


class Key(msgspec.Struct, frozen=True):
    """A configuration key. `convert` validates the key's value, and `doc` is the key's description in the manual."""

    path: str
    convert: Converter
    doc: str
    default: Any
    option: str | None = None
    metavar: str | None = None
    alias: str | None = None

    @property
    def variable(self) -> str:
        """The name of the key's environment variable."""
        return "SHOAL_" + self.path.replace(".", "_").upper()

    def from_text(self, text: str) -> Any:
        """Convert the string from an option or environment variable to a TOML value. Lists are comma-separated."""
        return [part.strip() for part in text.split(",")] if isinstance(self.default, tuple) else text


def _keys(defaults: msgspec.Struct, prefix: str = "") -> Iterator[Key]:
    """Yield a key for each setting that the class of `defaults` declares, and then the keys of its tables."""
    tables: list[Key] = []
    for name, hint in get_type_hints(type(defaults), include_extras=True).items():
        default = getattr(defaults, name)
        if isinstance(default, msgspec.Struct):
            tables += _keys(default, f"{name}.")
        elif name == "stores":  # The key `store` gives only their names.
            yield _key("store", (DEFAULT_STORE,), *get_args(hint))
        else:
            yield _key(prefix + name, default, *get_args(hint))
    yield from tables


def _key(path: str, default: Any, shape: Any, doc: str, *details: Any) -> Key:
    given: dict[str, Any] = {}
    for detail in details:
        match detail:
            case Option(option, metavar):
                given |= {"option": option, "metavar": metavar}
            case Alias(alias):
                given["alias"] = alias
            case (low, high):
                given["convert"] = whole(path, low, high)
            case _:
                given["convert"] = detail
    return Key(path, given.pop("convert", None) or _converter_of(shape), doc, default, **given)


def _converter_of(shape: Any) -> Converter:
    if type(None) in get_args(shape):
        shape = get_args(shape)[0]
    return (
        choice(*get_args(shape)) if get_origin(shape) is Literal else {Path: to_path, bool: to_boolean}[shape]
    )


CONFIGURATION: Final = tuple(_keys(Config()))

_BY_NAME: Final = {name: key for key in CONFIGURATION for name in (key.path, key.alias) if name}
_STORE_KEYS: Final = {
    name: to_store_name if name == "name" else _BY_NAME[name].convert
    for name in (*StoreConfig.__struct_fields__, "mode")
}
_STORE_ALIASES: Final = {"id": "name", "timeout": "timeout_ms"}
_SECTIONS: Final = frozenset(key.path.split(".")[0] for key in CONFIGURATION if "." in key.path)
_CLIENTS_VARIABLES = (
    "SHOAL_URL",
    "SHOAL_TOKEN",
    "SHOAL_TOKEN_FILE",
    "SHOAL_CA_FILE",
    "SHOAL_NOTIFY",
    "SHOAL_HEARTBEAT",
)
_VARIABLES: Final = (CONFIG_FILE_VARIABLE, *(key.variable for key in CONFIGURATION))
_OTHER_VARIABLES: Final = frozenset({"SHOAL_PURE", *_CLIENTS_VARIABLES})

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
    refuse_misspelt(environ, _VARIABLES, _OTHER_VARIABLES)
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
    if isinstance(converted, float):  # A card's settings have no floats.
        return f"{converted}s"
    return converted if isinstance(converted, int | str) else value


def unknown_variables(environ: Mapping[str, str]) -> list[str]:
    """The variables that begin with `SHOAL_` and are not known to shoald."""
    known = {*_VARIABLES, *_OTHER_VARIABLES}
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
    return {key.path: key.from_text(text) for key in CONFIGURATION if (text := environ.get(key.variable))}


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
    if parts["http"].get("tls") == "auto":
        # A certificate that the owner has named takes the place of the node's own.
        own = parts[""].get("data_dir", Config().data_dir) / OWN_CERTIFICATE_FILE
        is_named = {"tls_cert", "tls_key"} & parts["http"].keys()
        parts["http"] |= {"tls": "certificate"} if is_named else {"tls_cert": own, "tls_key": own}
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
    if re.fullmatch(NATS_NAME, config.cluster_id or "") is None:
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
