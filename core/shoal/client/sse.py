"""An incremental parser for server-sent events (WHATWG HTML, section 9.2.6)."""

from __future__ import annotations

import msgspec

# A search for a number is several times as fast as one for a string of one byte.
_NUL, _LF, _CR = b"\0\n\r"


class Message(msgspec.Struct, frozen=True, gc=False):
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
        self._rest.append(chunk)
        if _LF not in chunk and _CR not in chunk:
            return []
        text = b"".join(self._rest)
        lines = text.splitlines()
        self._rest = []
        # A trailing CR may be the first half of a CRLF, so its line too is held back until the next chunk.
        if text[-1] != _LF:
            self._rest.append(lines.pop() + (b"\r" if text[-1] == _CR else b""))
        messages = []
        data = self._data
        for line in lines:
            if not line:
                if data:
                    messages.append(Message(self._event or "message", b"\n".join(data), self._last_id))
                    data.clear()
                self._event = ""
                continue
            name, _, value = line.partition(b":")
            if name == b"data":
                data.append(value.removeprefix(b" "))
            elif name == b"id" and _NUL not in value:
                self._last_id = value.removeprefix(b" ").decode("utf-8", "replace")
            elif name == b"event":
                self._event = value.removeprefix(b" ").decode("utf-8", "replace")
        return messages
