"""Recognises the errors of database drivers, none of which shoal imports."""

# PostgreSQL's errors are known by their codes, because its messages depend on the server's language.

from __future__ import annotations

from collections.abc import Iterator


def is_locked(error: BaseException) -> bool:
    """Return whether the database has given up waiting for another connection."""
    return "55P03" in _codes(error) or any(
        getattr(each, "sqlite_errorname", "").startswith("SQLITE_BUSY") for each in _causes(error)
    )


def lacks_checkpoints(error: BaseException) -> bool:
    """Return whether a read of the table of checkpoints has failed because that table does not exist."""
    return "42P01" in _codes(error) or any(
        "no such table: shoal_projections" in str(each) for each in _causes(error)
    )


def was_ended_for_idling(error: BaseException) -> bool:
    """Return whether PostgreSQL says that it has ended the session, which was idle in a transaction."""
    return "25P03" in _codes(error)


def has_lost_session(error: BaseException) -> bool:
    """Return whether the session with PostgreSQL was terminated, or its connection has broken."""
    return any(not code or code.startswith(("57P01", "08")) for code in _codes(error))


def needs_event_loop(error: BaseException) -> bool:
    """Return whether a blocking call of SQLAlchemy has met an async driver."""
    return any(
        type(each).__name__ in {"MissingGreenlet", "AsyncContextNotStarted"} for each in _causes(error)
    )


def _codes(error: BaseException) -> list[str | None]:
    """Return the codes of PostgreSQL's errors. An error that its driver has raised by itself has None."""
    codes: list[str | None] = []
    for each in _causes(error):
        codes += [getattr(each, name) for name in ("sqlstate", "pgcode") if hasattr(each, name)]
        # pg8000 passes on the fields of the server's message, or else a text of its own.
        if type(each).__module__.partition(".")[0] == "pg8000" and each.args:
            codes.append(each.args[0].get("C") if isinstance(each.args[0], dict) else None)
    return codes


def _causes(error: object) -> Iterator[BaseException]:
    # Django and SQLAlchemy raise their own errors from the driver's, and peewee keeps that one in `orig`.
    while isinstance(error, BaseException):
        yield error
        error = error.__cause__ or getattr(error, "orig", None)
