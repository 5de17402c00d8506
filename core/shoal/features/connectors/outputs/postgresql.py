"""Sends events to a PostgreSQL table. The primary key prevents a resent event from being stored twice."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote, urlsplit

from shoal.base.extras import install_command
from shoal.base.installation import fitting
from shoal.base.portable.sockets import reset_at_close
from shoal.base.silence import moved, uses
from shoal.features.connectors.definitions import server_of
from shoal.features.connectors.outputs.delivery import begin_attempt
from shoal.features.connectors.outputs.postgresql_errors import (
    DENIED,
    NO_SCHEMA,
    OTHER_TABLE,
    failure_of,
    reason_for_value,
)
from shoal.features.connectors.outputs.postgresql_table import (
    COLUMNS,
    DEFAULT_TABLE,
    FIND_COLUMNS,
    FIND_ID,
    KEY,
    MAY_INSERT,
    READ_VALUES,
    Row,
    Table,
    missing_columns,
    quoted,
    to_rows,
)
from shoal.features.connectors.outputs.target import (
    BrokeOff,
    Outage,
    Refused,
    Suspect,
    WrongSetup,
    url_options,
)
from shoal.outbound.attempt import verifying_context
from shoal.types import Event

if TYPE_CHECKING:
    import asyncpg

SSL_MODES: Final = ("disable", "prefer", "require", "verify-ca", "verify-full")

# To work with PgBouncer, every statement runs in a transaction, and changed settings apply only to that transaction.
_BEGIN: Final = (
    "BEGIN ISOLATION LEVEL READ COMMITTED; "
    # If the leader loses power during a transaction, PostgreSQL must soon release the row locks, because the next
    # leader inserts the same rows.
    "SET LOCAL idle_in_transaction_session_timeout = '2min'; SET LOCAL tcp_keepalives_idle = 30; "
    "SET LOCAL tcp_keepalives_interval = 10; SET LOCAL tcp_keepalives_count = 6; "
    # Limit lock waits, so that an abandoned attempt does not occupy a server connection indefinitely.
    "SET LOCAL lock_timeout = '15s'; "
    # Force synchronous commits. Otherwise a PostgreSQL crash could lose events that shoal has marked as delivered.
    "SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') = 'off'"
)
# This lock stops two output connectors from creating the table at the same time.
_LOCK_CREATION: Final = "SELECT pg_advisory_xact_lock(hashtext('shoal creates a table'))"


class Postgresql:
    """Inserts each batch of events in one transaction. The constructor raises ValueError for a wrong URL."""

    _connection: asyncpg.Connection[asyncpg.Record] | None = None
    _socket: Any = None
    # The id changes when the table is replaced. `connect` returns it, so that the caller then sends the events again.
    _table_id = ""
    skipped = 0

    def __init__(self, url: str) -> None:
        options = url_options(url, ("table", "sslmode", "sslrootcert"))
        self._server = server_of(url, "output")
        self._database = unquote(urlsplit(url).path[1:]) or self._server.user
        # The slice has the user and the password.
        if not self._server.user or not "".join((self._database, *self._server[3:])).isprintable():
            raise ValueError("write postgresql://USER:PASSWORD@HOST/DATABASE, without control characters")
        self._ca_file = options.get("sslrootcert")
        self._ssl_mode = options.get("sslmode", "verify-full" if self._ca_file else "prefer")
        if self._ssl_mode not in SSL_MODES:
            raise ValueError(f"sslmode must be one of {', '.join(SSL_MODES)}")
        if self._ca_file and not self._ssl_mode.startswith("verify"):
            raise ValueError("sslrootcert needs sslmode=verify-full or sslmode=verify-ca")
        self._table = Table(options.get("table", DEFAULT_TABLE))

    async def connect(self) -> str:
        """Connect, create the table if it is missing, and return the table's id.

        Also checks the table's columns and primary key, and the user's privileges.
        """
        try:
            await asyncio.to_thread(import_module, "asyncpg")
        except ImportError:
            command = await asyncio.to_thread(install_command, "postgresql")
            remedy = fitting(f"Run: {command}", card="A shoal card cannot add it: use another node or target")
            raise WrongSetup(f"this node lacks the library asyncpg. {remedy}") from None
        tls = await asyncio.to_thread(self._tls_context)
        user = quoted(self._server.user)
        database = quoted(self._database)
        with _translated_errors(
            {
                DENIED: f"run GRANT CONNECT ON DATABASE {database} TO {user}",
                "3D000": f"correct the URL, or run CREATE DATABASE {database} OWNER {user}",
            }
        ):
            self._connection = connection = await self._open(tls)
        uses(self._socket)
        moved()
        connection.add_query_logger(lambda _: moved())
        with _translated_errors():
            await connection.execute(_BEGIN)
            # asyncpg's default codec would store the earliest and the latest possible datetime as -infinity and
            # infinity.
            await connection.set_type_codec(
                "timestamptz", schema="pg_catalog", format="tuple", encoder=_since_2000, decoder=tuple
            )
            await self._prepare_table(connection, user)
            with _translated_errors({DENIED: f"run GRANT EXECUTE ON FUNCTION pg_control_system() TO {user}"}):
                table_id: str = await connection.fetchval(FIND_ID, self._table.name)
            self._table_id = table_id
            await connection.execute("COMMIT")
        return self._table_id

    async def _prepare_table(self, connection: asyncpg.Connection[asyncpg.Record], user: str) -> None:
        table = self._table
        if not (found := await self._columns(connection, user)):
            # Another output may be creating the table. A new transaction is sure to see that after the wait.
            await connection.execute(f"COMMIT; {_BEGIN}; {_LOCK_CREATION}")
            found = await self._columns(connection, user)
        if not found:
            # Without a schema in the table's name, PostgreSQL takes the first one that the user may use.
            schema = quoted(table.schema or await connection.fetchval("SELECT current_schema()") or "public")
            grant = f"run GRANT USAGE, CREATE ON SCHEMA {schema} TO {user}"
            create = f"correct the table (--table), or run CREATE SCHEMA {schema} AUTHORIZATION {user}"
            unusable = f"name the table with its schema (--table SCHEMA.NAME), or {grant}"
            with _translated_errors({DENIED: grant, NO_SCHEMA: create if table.schema else unusable}):
                await connection.execute(table.create)
        elif missing := missing_columns(found):
            raise WrongSetup(f"the table {table.name} lacks the columns {', '.join(missing)}: {OTHER_TABLE}")
        if not await connection.fetchval(MAY_INSERT, table.name, list(COLUMNS)):
            raise WrongSetup(
                f"the user lacks a privilege on the table; run GRANT INSERT, SELECT ({KEY}) ON {table.name} TO {user}"
            )
        # Inserting no rows checks that the table has the key which the statement relies on.
        await connection.execute(table.insert, *[[]] * len(COLUMNS))

    async def _columns(self, connection: asyncpg.Connection[asyncpg.Record], user: str) -> dict[str, str]:
        """Return the type of each column of the table, or nothing if the table is missing."""
        schema = quoted(self._table.schema or "public")
        with _translated_errors({DENIED: f"run GRANT USAGE ON SCHEMA {schema} TO {user}"}):
            return {row[0]: row[1] for row in await connection.fetch(FIND_COLUMNS, self._table.name)}

    def _tls_context(self) -> ssl.SSLContext | None:
        """Return the TLS context for `sslmode`. This reads certificate files, so call it in a thread.

        Without a prepared context, asyncpg would read those files on the event loop.
        """
        if self._ssl_mode == "disable":
            return None
        if self._ssl_mode == "verify-full" and not self._ca_file:
            return verifying_context()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = self._ssl_mode == "verify-full"
        if self._ca_file:
            try:
                context.load_verify_locations(self._ca_file)
            except OSError:
                raise WrongSetup("sslrootcert must name a readable PEM file on every node") from None
        # `verify-ca` does not check the host name. With public CAs, it would accept an attacker's certificate for any
        # other name.
        elif self._ssl_mode == "verify-ca":
            raise WrongSetup("sslmode=verify-ca needs sslrootcert: add it, or use sslmode=verify-full")
        else:
            context.verify_mode = ssl.CERT_NONE
        return context

    async def _open(self, tls: ssl.SSLContext | None) -> asyncpg.Connection[asyncpg.Record]:
        import asyncpg

        target = self

        # asyncpg shows its transport only to the constructor of the connection's class.
        class Connection(asyncpg.Connection):
            def __init__(self, protocol: Any, transport: Any, *args: Any, **kwargs: Any) -> None:
                super().__init__(protocol, transport, *args, **kwargs)
                target._socket = transport.get_extra_info("socket")

        try:
            return await asyncpg.connect(
                connection_class=Connection,
                host=self._server.host,
                port=self._server.port,
                user=self._server.user,
                password=self._server.password,
                database=self._database,
                ssl=tls or False,
                statement_cache_size=0,  # Named statements fail behind PgBouncer.
                server_settings={"application_name": "shoal"},
            )
        except ConnectionError as error:
            if "rejected SSL upgrade" not in str(error):  # asyncpg has no class for this error.
                raise
        if self._ssl_mode != "prefer":
            raise WrongSetup("the server offers no TLS: set ssl = on in postgresql.conf, or check the port")
        moved()
        return await self._open(None)

    async def send(self, events: Sequence[Event]) -> Mapping[int, str]:
        """Commit the events that the table lacks. Return the reasons for those that it cannot hold, by position."""
        connection = self._connection
        if connection is None:
            raise Outage("not connected to PostgreSQL")
        uses(self._socket)
        rows, refused = await asyncio.to_thread(to_rows, events)
        try:
            with _translated_errors():
                await self._insert(connection, rows)
        # `Suspect` means that a rule of the table, such as a trigger, may refuse all events and not only these. The
        # caller halves the batch, and parks an event only if others are accepted. For a single event, `_check_values`
        # may raise `Refused` instead, which blames the event and so parks it at once.
        except Suspect:
            # Keep the connection usable after a refused insert. Other errors need no rollback, because the connection
            # is then closed.
            with _translated_errors():
                await connection.execute("ROLLBACK")
                if len(rows) == 1:
                    begin_attempt()
                    await _check_values(connection, rows[0])
            raise
        return refused

    async def _insert(self, connection: asyncpg.Connection[asyncpg.Record], rows: list[Row]) -> None:
        import asyncpg

        table = self._table
        skipped = 0
        await connection.execute(_BEGIN)
        try:
            await connection.copy_records_to_table(
                table.bare_name, schema_name=table.schema, columns=list(COLUMNS), records=rows
            )
        except (asyncpg.UniqueViolationError, asyncpg.FeatureNotSupportedError):
            # Fall back to INSERT. COPY is twice as fast, but it cannot skip duplicate rows and does not support
            # row-level security.
            await connection.execute(f"ROLLBACK; {_BEGIN}")
            begin_attempt()
            tag = await connection.execute(
                table.insert, *([row[n] for row in rows] for n in range(len(COLUMNS)))
            )
            skipped = len(rows) - int(tag.rpartition(" ")[2])  # The tag is "INSERT 0 COUNT".
        # Another output, or a test of this one, may have recreated a dropped table since this connection was opened.
        if await connection.fetchval(FIND_ID, table.name) != self._table_id:
            raise Outage(f"the table {table.name} was replaced, and will be filled again")
        await connection.execute("COMMIT")
        self.skipped += skipped

    async def close(self) -> None:
        """End the connection without waiting for the server."""
        if (connection := self._connection) is not None:
            # Only an unfinished transaction can have bytes left to send. PostgreSQL logs each reset.
            if not connection.is_closed() and connection.is_in_transaction():
                reset_at_close(self._socket)
            connection.terminate()


async def _check_values(connection: asyncpg.Connection[asyncpg.Record], row: Row) -> None:
    """Raise Refused if PostgreSQL cannot even read the row's values, which proves that the table is not at fault."""
    import asyncpg

    try:
        async with connection.transaction():
            await connection.execute(READ_VALUES, *row)
    except asyncpg.PostgresError as error:
        # Class 22 is "data exception", and class 54 is "program limit exceeded".
        if (fields := _fields(error))["sqlstate"].startswith(("22", "54")):
            raise Refused(reason_for_value(fields)) from None
        raise


def _fields(error: asyncpg.PostgresError) -> dict[str, Any]:
    return {**error.as_dict(), "sqlstate": error.sqlstate, "message": error.args[0]}


def _since_2000(epoch_us: int) -> tuple[int]:
    """Encode a time as PostgreSQL stores it, in microseconds since the start of the year 2000."""
    return (epoch_us - 946_684_800_000_000,)


@contextmanager
def _translated_errors(remedies: Mapping[str, str] | None = None) -> Iterator[None]:
    import asyncpg

    try:
        yield
    except asyncpg.PostgresError as error:
        raise failure_of(_fields(error), remedies or {}) from None
    except (asyncpg.InterfaceError, asyncpg.InternalClientError):
        raise BrokeOff("the connection to PostgreSQL was lost; if this repeats, check the port") from None
