"""Decides whose fault an error of PostgreSQL is, and names the remedy.

The server translates its messages, so decisions rest on the SQLSTATE and on the name of the routine that raised it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from shoal.base.text import escape_controls
from shoal.features.connectors.outputs.postgresql_table import COLUMNS, KEY
from shoal.features.connectors.outputs.target import BrokeOff, Outage, Suspect, WrongSetup

DENIED: Final = "42501"
NO_SCHEMA: Final = "3F000"
OTHER_TABLE: Final = "change the table, or name another one (--table)"

_OTHER_ENCODING: Final = (
    "the database's encoding is the cause, so set the output to a database made with "
    "CREATE DATABASE NAME ENCODING 'UTF8' LOCALE 'C' TEMPLATE template0"
)
_REMEDIES: Final = {
    "25006": "use the address of the primary if this is a standby, or else turn default_transaction_read_only off",
    "28000": "check the user and sslmode in the URL, give the role LOGIN, and allow this node in pg_hba.conf",
    "28P01": "correct the user and the password",
    "42P10": f"the table needs PRIMARY KEY ({KEY}); {OTHER_TABLE}",
    "53100": "free some space on the database server's disk",
    "XX001": "the database is damaged, so see the server's log",
    "XX002": "an index is damaged, so run REINDEX on the table",
}
"""The remedy for each SQLSTATE error that only an operator can fix."""
_TEMPORARY: Final = ("08", "25P03", "40", "53", "55P03", "57", "58")
"""The SQLSTATE prefixes of lost connections, timeouts, deadlocks, lack of resources and shutdowns."""


def failure_of(error: Mapping[str, Any], remedies: Mapping[str, str]) -> Outage | WrongSetup:
    """Return the exception that corresponds to the fields of a PostgreSQL error.

    `remedies` maps a SQLSTATE to its remedy in the step that failed. The result is `Suspect` if a row may be the cause.
    """
    state = error["sqlstate"]
    message = f"PostgreSQL: {escape_controls(error['message'])}"
    if error.get("server_source_function") == "exec_stmt_raise":  # A trigger can raise any SQLSTATE.
        return Suspect(f"{message}; a trigger or function of the table raised this, so change that")
    if remedy := remedies.get(state) or _REMEDIES.get(state):
        return WrongSetup(f"{message}; {remedy}")
    # 42P01 is "undefined table". With `internal_query`, it is a table that a trigger or function uses.
    if state == "42P01" and not error.get("internal_query"):
        return Outage(f"{message}; the output will recreate the table, which is then filled again")
    if state == "08P01":  # PgBouncer uses this code for most errors, including a failed login.
        return Outage(f"{message}; if this repeats, check the user, the password and the database")
    if state.startswith(_TEMPORARY):
        # Class 08 has the lost connections, and the others are timeouts that a large batch can cause.
        return (BrokeOff if state.startswith(("08", "25P03", "57014")) else Outage)(message)
    return Suspect(f"{message}; {_remedy_for_row(error)}")


def reason_for_value(error: Mapping[str, Any]) -> str:
    """Explain why PostgreSQL cannot hold a value in any table."""
    remedy = _OTHER_ENCODING if _is_encoding(error) else "no PostgreSQL table can hold this event"
    return f"PostgreSQL: {escape_controls(error['message'])}; {remedy}"


def _is_encoding(error: Mapping[str, Any]) -> bool:
    routines = ("report_untranslatable_char", "InitializeClientEncoding", "pg_unicode_to_server")
    return error.get("server_source_function") in routines


def _remedy_for_row(error: Mapping[str, Any]) -> str:
    state = error["sqlstate"]
    routine = error.get("server_source_function")
    causes = (
        (_is_encoding(error), _OTHER_ENCODING),
        (
            state == DENIED and routine == "ExecWithCheckOptions",
            "give the user a policy that allows both INSERT and SELECT of such rows (CREATE POLICY)",
        ),
        (
            state == DENIED and routine == "nextval_internal",
            "run GRANT USAGE ON SEQUENCE for it and the user",
        ),
        (
            state == DENIED,
            "a trigger, default or policy of the table uses it, so grant the user that privilege",
        ),
        (routine == "ExecFindPartition", "create a partition for such rows, or a DEFAULT partition"),
        (
            # Class 23 has the violations of constraints, and 23502 is that of NOT NULL.
            state == "23502" and error.get("column_name") not in COLUMNS,
            "give that column a default, or allow null in it",
        ),
        (state.startswith("23") or error.get("constraint_name"), "change or drop that constraint or index"),
    )
    otherwise = "check the triggers, indexes and generated columns that were added to the table"
    return next((remedy for applies, remedy in causes if applies), otherwise)
