"""An incremental parser for server-sent events (WHATWG HTML, section 9.2.6)."""

from __future__ import annotations

import re
from typing import NamedTuple

_LINE_END = re.compile(rb"\r\n|\n|\r")


class Message(NamedTuple):
    """One server-sent event. `last_id` is the most recent `id` field in the stream, or "" if there was none."""

    event: str
    data: bytes
    last_id: str


class Parser:
    """Takes bytes as they arrive, and returns complete messages."""

    def __init__(self) -> None:
        self._rest: list[bytes] = []
        self._event = ""
        self._data: list[bytes] = []
        self._last_id = ""

    def feed(self, chunk: bytes) -> list[Message]:
        """Consume `chunk`, and return the messages that are now complete."""
        if b"\n" not in chunk and b"\r" not in chunk:
            self._rest.append(chunk)
            return []
        text = b"".join([*self._rest, chunk])
        # A trailing CR may be the first half of a CRLF, so hold it back until the next chunk.
        held = b"\r" if text.endswith(b"\r") else b""
        *lines, rest = _LINE_END.split(text[: len(text) - len(held)])
        self._rest = [rest + held] if rest or held else []
        return [message for line in lines if (message := self._line(line)) is not None]

    def _line(self, line: bytes) -> Message | None:
        if not line:
            return self._dispatch()
        name, _, value = line.partition(b":")
        value = value.removeprefix(b" ")
        if name == b"data":
            self._data.append(value)
        elif name == b"event":
            self._event = value.decode(errors="replace")
        elif name == b"id" and b"\0" not in value:
            self._last_id = value.decode(errors="replace")
        return None

    def _dispatch(self) -> Message | None:
        data = self._data
        event = self._event
        self._data = []
        self._event = ""
        return Message(event or "message", b"\n".join(data), self._last_id) if data else None
