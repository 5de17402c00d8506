"""Checks the NATS servers and shoal's two JetStream streams. A wrong setting raises ConfigError with the fix."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any, Final

from shoal.base.address import is_loopback
from shoal.base.findings import Finding
from shoal.config import NatsConfig
from shoal.config.converters import one_line
from shoal.errors import ConfigError
from shoal.jetstream.names import Names

Document = Mapping[str, Any]

LOWEST_VERSION: Final = (2, 14, 3)
"""Earlier servers have known faults that lose acknowledged messages."""

MOVE_FROM_GUESTS: Final = (
    "To move a log from the guests' account, start a node without the key, run `shoal backup FILE`, and stop all "
    "nodes. Run `shoal restore FILE` with the nodes' --nats, --nats-credentials, --nats-monitor and --cluster-id, and "
    "start the nodes with empty data directories"
)

_KEEPS_EVERYTHING: Final[Document] = {
    "storage": "file",
    "retention": "limits",
    "discard": "new",
    "max_age": 0,
    "max_msgs": -1,
    "max_msgs_per_subject": -1,
    "max_msg_size": -1,
    "allow_direct": True,
    "deny_purge": False,
    "sealed": False,
    "no_ack": False,
    "allow_msg_ttl": False,
    "allow_msg_counter": False,
    "allow_msg_schedules": False,
    "subject_delete_marker_ttl": 0,
    "first_seq": 0,
    "persist_mode": "default",
    "subject_transform": None,
    "mirror": None,
    "sources": None,
}


def log_settings(names: Names) -> Document:
    """Return the required settings of the JetStream stream that holds the log.

    An operator may add a size limit: a full stream refuses new messages, so nothing is lost.
    """
    return {
        "name": names.stream,
        "subjects": [f"{names.log}.>"],
        **_KEEPS_EVERYTHING,
        "deny_delete": True,
        "allow_rollup_hdrs": False,
        # NATS passes each stored message on to this subject, where the nodes follow the log.
        "republish": {"src": f"{names.log}.>", "dest": f"{names.live}.>"},
    }


def bucket_settings(names: Names) -> Document:
    """The required settings of the stream behind the object store that holds copies of the database."""
    return {
        "name": names.bucket_stream,
        # An object store has subjects for chunks (C) and for metadata (M).
        "subjects": [f"{names.objects}.C.>", f"{names.objects}.M.>"],
        **_KEEPS_EVERYTHING,
        "allow_rollup_hdrs": True,
    }


def check_stream(required: Document, replicas: int, actual: Document) -> None:
    """Refuse a stream that has too few replicas or differs from the required settings. Name all differences."""
    # NATS omits most settings that are off, so `or None` makes a missing one equal to False and 0. The default of
    # `persist_mode` is a text, and must be filled in.
    actual = {"persist_mode": "default", **actual}
    wrong = [
        f"{key} is {one_line(json.dumps(actual.get(key, False)))} and must be {json.dumps(value)}"
        for key, value in required.items()
        if (actual.get(key) or None) != (value or None)
    ]
    if actual["num_replicas"] < replicas:
        wrong.append(f"num_replicas is {actual['num_replicas']} and must be {replicas} (nats.replicas)")
    if wrong:
        raise ConfigError(
            "nats.servers",
            f"the stream {required['name']} is not safe to use: {'; '.join(wrong)}. "
            "Correct it with `nats stream edit`. If NATS cannot change the setting, choose another --cluster-id",
        )


def differences(settings: NatsConfig, actual: Document) -> list[Finding]:
    """Return a warning for each of the node's settings that the existing stream does not have.

    These settings are used only to create a stream, because nodes have no permission to edit one.
    """
    name = actual["name"]
    compared = (
        ("nats.stream_bytes", settings.stream_bytes, actual["max_bytes"], "--max-bytes"),
        ("nats.replicas", settings.replicas, actual["num_replicas"], "--replicas"),
    )
    return [
        Finding(
            "nats-settings",
            "warning",
            f"{key} is {wanted}, but the stream {name} has {found if found > 0 else 'no limit'}",
            f"Run `nats stream edit {name} {option} {wanted}`, or change {key}",
            f"{name}/{key}",
        )
        for key, wanted, found, option in compared
        if wanted not in {None, found}
    ]


def check_version(server: str, version: object) -> None:
    """Raise ConfigError if the NATS version is older than `LOWEST_VERSION`, or is a pre-release of it.

    Those versions can lose acknowledged messages.
    """
    parts = re.match(r"v?(\d{1,9})\.(\d{1,9})\.(\d{1,9})(-?)", str(version))
    # The fourth group is the dash of a pre-release, which thus sorts just before its release.
    if parts is None or (*map(int, parts.groups()[:3]), not parts[4]) < (*LOWEST_VERSION, True):
        raise ConfigError(
            "nats.servers",
            f"{server} runs NATS {one_line(str(version))}, which can lose acknowledged messages. "
            f"Upgrade it to {'.'.join(map(str, LOWEST_VERSION))} or later",
        )


def check_greeting(settings: NatsConfig, server: str, host: str, greeting: Document) -> None:
    """Refuse a NATS server that is too old, or that anyone on the network can use without credentials.

    `greeting` is the server's INFO message, and `host` is the host that this node connected to.
    """
    check_version(server, greeting.get("version"))
    local = is_loopback(host) and is_loopback(str(greeting.get("host")))
    # Do not rely on `auth_required` alone. A server whose only account is the system account sets this flag, but still
    # admits clients without credentials.
    # `addresses` is `servers` without passwords and tokens, so the two differ if a URL has credentials.
    has_credentials = (
        settings.credentials_file or settings.cert_file or settings.servers != settings.addresses
    )
    protected = greeting.get("tls_verify") or (greeting.get("auth_required") and has_credentials)
    if local or protected or settings.allow_anonymous:
        return
    if greeting.get("auth_required"):
        raise ConfigError(
            "nats.credentials_file",
            f"{server} is not on loopback, and this node has no credentials for it. Give --nats-credentials",
        )
    raise ConfigError(
        "nats.allow_anonymous",
        f"{server} asks for no credentials and does not listen on loopback alone, so whoever reaches it has "
        "admin access to shoal. Make it ask for credentials, start it with --addr 127.0.0.1, "
        "or accept the risk with SHOAL_NATS_ALLOW_ANONYMOUS=true",
    )


def check_key(settings: NatsConfig, server: str, greeting: Document) -> None:
    """Refuse a NATS server that would ignore the node's key, and admit the node as a guest or not at all."""
    has_other_login = settings.servers != settings.addresses or greeting.get("tls_verify")
    # A server that knows any key sends a nonce to sign. Without one, the client cannot present its key.
    if settings.credentials_file is not None and not has_other_login and "nonce" not in greeting:
        raise ConfigError(
            "nats.credentials_file",
            f"{server} knows no keys, and a node that has a key never works as a guest. Make the key a user of NATS. "
            "To leave the log in place, give that user the guests' account, and remove `no_auth_user`. "
            + MOVE_FROM_GUESTS,
        )


def check_sync(server: str, status: Document) -> None:
    """Refuse a server that acknowledges messages before they are on disk. `status` is its `varz` document."""
    if not status["jetstream"]["config"].get("sync_always"):
        raise ConfigError(
            "nats.servers",
            f"{server} acknowledges messages before they are on disk, so a power failure can lose events. "
            "Set `sync_interval: always` in the jetstream block of its configuration, and restart it",
        )
