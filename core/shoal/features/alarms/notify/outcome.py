"""What one attempt to deliver a notification is given, and what comes of it."""

from __future__ import annotations

from typing import Literal, NamedTuple

from shoal.features.alarms.views import Notification


class Delivery(NamedTuple):
    """A notification for all but the mail recipients in `reached`. If the target is ntfy, it appends `when`."""

    notification: Notification
    reached: frozenset[str] = frozenset()
    when: str = ""


class Outcome(NamedTuple):
    """The result of one attempt to deliver a notification.

    - `delivered`: no further attempt is needed. `error` may name recipients that the server refuses permanently.
    - `partial`: the recipients in `reached` received the mail, and the server deferred others.
    - `refused`: the target rejects this notification, but may accept other notifications.
    - `failed`: the target currently accepts nothing. It may have asked for a pause of `retry_after_s`.

    `error` is logged and shown to users. It never quotes the URL or the server's response, since both may contain a
    secret. `is_ntfy` says that the response was that of an ntfy server which shows the text to people.
    """

    status: Literal["delivered", "partial", "refused", "failed"]
    error: str | None = None
    retry_after_s: float = 0.0
    reached: frozenset[str] = frozenset()
    is_ntfy: bool = False
