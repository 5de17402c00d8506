"""Creates and checks the JetStream resources: the log stream, and the bucket for database copies.

Also reads single messages from a stream.
"""

from __future__ import annotations

import asyncio
import re
from base64 import b64decode
from contextlib import suppress
from typing import Final

import msgspec

from shoal.errors import ConfigError, NotFound
from shoal.jetstream.connection import PATIENCE_S, ApiError, Connection
from shoal.jetstream.requirements import Document, bucket_settings, check_stream, check_version, log_settings

# These are values of `err_code` in the responses of JetStream's API.
_NOT_FOUND: Final = 10059
_NO_MESSAGE: Final = 10037
_NAME_IN_USE: Final = 10058
_NO_PEERS: Final = 10005
_NEEDS_LIMIT: Final = 10113
_NOT_ENABLED: Final = frozenset({10039, 10076})  # JetStream is off for the account, or for the server
_NOT_FOUND_REPEATS: Final = 4
_CREATE_ATTEMPTS: Final = 20
_LOWER: Final = "{}. Lower this key. If that fails too, run `nats stream edit {.stream} --max-bytes BYTES`"
_FIRST_ELECTION_S: Final = 25.0  # a new stream may need two elections, of up to nine seconds each


class StreamState(msgspec.Struct, frozen=True):
    """The state and the size limits that JetStream reports for a stream. The sequence numbers may be stale.

    `created` changes if the stream is recreated. Some NATS versions also change it when the server restarts.
    """

    created: str
    first_seq: int
    last_seq: int
    replicas: int
    messages: int = 0
    size_bytes: int = 0
    max_bytes: int | None = None
    max_message_bytes: int | None = None

    @property
    def deleted(self) -> int:
        """How many messages are missing between the first and the last sequence number."""
        return self.last_seq + 1 - self.first_seq - self.messages if self.messages else 0


async def ensure_streams(connection: Connection, *, create: bool = True) -> StreamState:
    """Check the JetStream stream for the log and the bucket for database copies, and create them if missing.

    Raises ConfigError if either has a wrong setting. If `create` is false, a missing log stream raises NotFound.
    """
    log = await _ensure(connection, log_settings(connection.names), create=create)
    try:
        await ensure_bucket(connection)
    except ConfigError as error:
        # An earlier start with a higher limit may have left an empty log, which reserves the bucket's space.
        config = log["config"]
        limit = connection.settings.stream_bytes or 0
        used = log["state"]["last_seq"]
        if used or error.key != "nats.stream_bytes" or not 0 < limit < config["max_bytes"]:
            raise
        with suppress(ConfigError):  # Without the permission, the next call fails, and gives the command.
            log = await connection.api(f"STREAM.UPDATE.{config['name']}", config | {"max_bytes": limit})
        await ensure_bucket(connection)
    return _state(log)


async def ensure_bucket(connection: Connection) -> None:
    """Check the bucket for database copies, and create it if it is missing. Raises ConfigError."""
    await _ensure(connection, bucket_settings(connection.names), create=True)


async def check_streams(connection: Connection) -> list[Document]:
    """Check the settings of the log and the bucket without changing them, and return what NATS reports of each.

    Raises NotFound, or ConfigError for a wrong setting.
    """
    both = (log_settings(connection.names), bucket_settings(connection.names))
    return [await _ensure(connection, required, create=False) for required in both]


async def stream_state(connection: Connection, patience_s: float = PATIENCE_S) -> StreamState:
    """Ask for the state of the log. Raises NotFound if the log does not exist."""
    return _state(await _info(connection, connection.names.stream, patience_s))


async def bucket_state(connection: Connection) -> StreamState:
    """Ask for the state of the bucket. Raises NotFound if the bucket does not exist."""
    return _state(await _info(connection, connection.names.bucket_stream, PATIENCE_S))


async def get_message(
    connection: Connection, stream: str, sequence: int, subject: str | None = None
) -> tuple[int, bytes] | None:
    """Ask the stream's leader for the message at `sequence`, and return its sequence and body, or None.

    With `subject`, ask for the first message on that subject from `sequence` on.
    """
    request = {"seq": sequence} if subject is None else {"seq": sequence, "next_by_subj": subject}
    return await _get(connection, stream, request)


async def last_message(connection: Connection, stream: str, subject: str) -> tuple[int, bytes] | None:
    """Ask the stream's leader for the last message on `subject`, and return its sequence and body, or None."""
    return await _get(connection, stream, {"last_by_subj": subject})


async def _get(connection: Connection, stream: str, request: Document) -> tuple[int, bytes] | None:
    try:
        found = await connection.api(f"STREAM.MSG.GET.{stream}", request)
    except ApiError as error:
        if error.err_code == _NO_MESSAGE:
            return None
        raise
    return found["message"]["seq"], b64decode(found["message"].get("data", ""))


def _state(info: Document) -> StreamState:
    state = info["state"]
    config = info["config"]
    limits = (config[key] if config.get(key, 0) > 0 else None for key in ("max_bytes", "max_msg_size"))
    numbers = (
        state["first_seq"],
        state["last_seq"],
        config["num_replicas"],
        state["messages"],
        state["bytes"],
    )
    return StreamState(info["created"], *numbers, *limits)


def _replicas(connection: Connection) -> int:
    settings = connection.settings
    greeting = connection.client.greeting
    # The greeting of a leaf node does not say how many servers the domain behind it has.
    elsewhere = settings.domain not in {None, greeting.get("domain")}
    return settings.replicas or (3 if elsewhere or greeting.get("cluster") else 1)


async def _ensure(connection: Connection, required: Document, *, create: bool) -> Document:
    name = required["name"]
    try:
        info = await _info(connection, name, _FIRST_ELECTION_S if create else PATIENCE_S, expected=not create)
    except NotFound:
        if not create:
            raise
        info = await _create(connection, required)
    config = info["config"]
    # Take the server version from the stream's metadata. The connected NATS server may only be a relay (leaf node or
    # gateway).
    check_version(
        f"the leader of the stream {name}", config.get("metadata", {}).get("_nats.ver", "before 2.11")
    )
    check_stream(required, _replicas(connection), config)
    return info


async def _info(connection: Connection, name: str, patience_s: float, *, expected: bool = True) -> Document:
    # In a NATS cluster, a server may deny a stream that has only just been created, so ask again.
    repeats = _NOT_FOUND_REPEATS if expected and _replicas(connection) > 1 else 0
    while True:
        try:
            return await connection.api(f"STREAM.INFO.{name}", patience_s=patience_s)
        except ApiError as error:
            if error.err_code in _NOT_ENABLED:
                raise ConfigError("nats.servers", f"{error}. Enable JetStream for this account") from error
            if error.err_code != _NOT_FOUND:
                raise
            if not repeats:
                raise NotFound(f"the stream {name} does not exist in NATS") from error
        repeats -= 1
        await asyncio.sleep(0.25)


async def _create(connection: Connection, required: Document) -> Document:
    name = required["name"]
    replicas = _replicas(connection)
    request = {**required, "num_replicas": replicas, "max_bytes": connection.settings.stream_bytes or -1}
    attempts = 0
    while True:
        try:
            return await connection.api(f"STREAM.CREATE.{name}", request, _FIRST_ELECTION_S)
        except ApiError as error:
            if error.err_code == _NAME_IN_USE:  # Another node was faster.
                return await _info(connection, name, _FIRST_ELECTION_S)
            if error.transient:
                raise
            if error.err_code == _NEEDS_LIMIT:
                raise ConfigError("nats.stream_bytes", f"{error}. Set this key") from error
            attempts += 1
            # Servers that have just started may not know each other yet.
            if error.err_code != _NO_PEERS or attempts == _CREATE_ATTEMPTS:
                if request["max_bytes"] > 0 and re.search("insufficient storage|max bytes", str(error)):
                    raise ConfigError("nats.stream_bytes", _LOWER.format(error, connection.names)) from error
                advice = (
                    f"Check the account's limits, and that enough servers run for nats.replicas = {replicas}"
                )
                raise ConfigError("nats.servers", f"{error}. {advice}") from error
        await asyncio.sleep(0.25)
