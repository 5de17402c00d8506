"""Interprets InfluxDB's response to a write.

The status and the count of dropped points decide what happens, because every release words its errors differently. The
wording only adds detail, or corrects a status that some release is known to misuse.
"""

from __future__ import annotations

import re
from http import HTTPStatus
from typing import Any, Final, NamedTuple

import msgspec

from shoal.base.text import escape_controls
from shoal.features.connectors.outputs.target import Outage, Refused, WrongSetup

_MAX_PLAIN_BYTES: Final = 1_000
_POINT_ERRORS: Final = re.compile(r"partial write|unable to parse|field type conflict|max key length")
_STORAGE_ERRORS: Final = re.compile(r"^write buffer error: error from (wal|persister)")
_DROPPED: Final = re.compile(r"\bdropped=(\d{1,9})\b(?!\.\d)")
_TOO_OLD: Final = re.compile(r"(beyond|outside)( of)?( the)? retention|too old", re.IGNORECASE)
_NOT_AGE: Final = re.compile(r"write window|unable to parse")
"""Errors that mention the retention although they have another cause, or that quote the event's own text."""
_CONFLICTS: Final = (
    re.compile(r'input field "(?P<field>.*?)" on measurement "(?P<measurement>.*?)" is type (?P<kind>\w+),'),
    re.compile(r"for column '(?P<field>.*?)', expected \S+ got iox::column_type::field::(?P<kind>\w+)"),
)
_REMEDIES: Final = {
    401: "correct the user and the password, or the token, in the URL",
    403: "allow the user or the token to write to this database or bucket",
    404: "create the database or bucket, or correct the URL; InfluxDB 1 takes a database instead of org and bucket",
}
_CHECK_ADDRESS: Final = "check the scheme, the host and the port in the URL"


class _Problem(msgspec.Struct):
    """The body of an error. InfluxDB 1 sets `error`, and InfluxDB 2 `message`. InfluxDB 3 may add details in `data`."""

    error: str = ""
    message: str = ""
    data: dict[str, Any] | list[dict[str, Any]] | None = None


class Reply(NamedTuple):
    """A response. `is_json` says whether its body has the form of InfluxDB's errors."""

    status: int
    message: str = ""
    is_json: bool = True

    @property
    def reason(self) -> str:
        """The status and the message, as users see them."""
        detail = f": {escape_controls(self.message.strip())}" if self.message else ""
        return f"InfluxDB responded with {self.status}{detail}"

    @property
    def dropped(self) -> int:
        """The number of points that InfluxDB says it dropped, or 0."""
        # The count follows the names that the message quotes, and those may look like a count too.
        return int(counts[-1]) if (counts := _DROPPED.findall(self.message)) else 0

    @property
    def too_old(self) -> bool:
        """Whether InfluxDB says that it refused points for their age alone."""
        return bool(_TOO_OLD.search(self.message)) and not _NOT_AGE.search(self.message)

    def conflict(self) -> tuple[str, str | None, str] | None:
        """Return the field, measurement and type that InfluxDB refused because the field has another type.

        The names have no backslashes. InfluxDB 3 does not name the measurement.
        """
        for pattern in _CONFLICTS:
            if found := pattern.search(self.message.replace("\\", "")):
                return found["field"], found.groupdict().get("measurement"), found["kind"]
        return None

    def failure(self) -> Outage | Refused | WrongSetup:
        """Return the exception for a status other than 204. `Refused` means that the points are at fault."""
        status = self.status
        message = self.message
        if "retention policy not found" in message and not _POINT_ERRORS.search(message):
            return WrongSetup(f"{self.reason}; create the retention policy, or correct rp in the URL")
        # InfluxDB 3 reports a failure of its storage with the status 400.
        if _STORAGE_ERRORS.search(message):
            return Outage(self.reason)
        # Some releases of InfluxDB 2 report a partial write with the status 500.
        if status in {400, 413, 422} or (status == 500 and (self.dropped or _POINT_ERRORS.search(message))):
            return Refused(self.reason)
        if status in {408, 429} or status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            return Outage(self.reason)
        return WrongSetup(f"{self.reason}; {_REMEDIES.get(status, _CHECK_ADDRESS)}")

    def wrong_setup(self) -> WrongSetup:
        """Return the exception for a refusal that does not depend on the points."""
        remedy = (
            "it refuses every write, so correct the database or bucket in the URL, or the cause that it names"
        )
        return WrongSetup(f"{self.reason}; {remedy if self.is_json else _CHECK_ADDRESS}")


def read_reply(status: int, body: bytes) -> Reply:
    """Decode a response, whose body may be truncated."""
    try:
        problem = msgspec.json.decode(body, type=_Problem)
    except ValueError:
        text = body.decode(errors="replace")
        if len(body) > _MAX_PLAIN_BYTES or "<" in text:
            # A proxy's page or a truncated error may hold the secret in a form that cannot be masked.
            text = known[0] if (known := _POINT_ERRORS.search(text)) else ""
        return Reply(status, text, is_json=False)
    lines = [problem.data] if isinstance(problem.data, dict) else problem.data or []
    parts = [problem.message or problem.error, *(str(line.get("error_message", "")) for line in lines[:1])]
    return Reply(status, ": ".join(filter(None, parts)))
