"""What came of an attempt to deliver a notification."""

from __future__ import annotations

from typing import Literal, NamedTuple


class Outcome(NamedTuple):
    """The result of one attempt to deliver a notification.

    - `delivered`: no further attempt is needed. `error` may name recipients that the server refuses permanently.
    - `partial`: the recipients in `reached` received the mail, and the server deferred others.
    - `refused`: the target rejects this notification, but may accept other notifications.
    - `failed`: the target currently accepts nothing. It may have asked for a pause of `retry_after_s`.

    `error` is logged and shown to users. It never quotes the URL or the server's response, since both may contain a
    secret.
    """

    status: Literal["delivered", "partial", "refused", "failed"]
    error: str | None = None
    retry_after_s: float = 0.0
    reached: frozenset[str] = frozenset()
