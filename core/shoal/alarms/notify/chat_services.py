"""What a webhook request contains. Chat services are recognised by their URLs, and get what they can display.

A URL that is recognised by its path alone may belong to another receiver, so its body keeps all the usual fields.
"""

from __future__ import annotations

import html
import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple
from urllib.parse import SplitResult, parse_qs, urlsplit

import msgspec

from shoal.alarms.views import Notification

MAX_CHARACTERS: Final = 990
"""Discord has the lowest limit, 2,000, and escaping or UTF-16 can double the length."""

_DISCORD_HOST: Final = re.compile(r"(\w+\.)?discord(app)?\.com")
_DISCORD_PATH: Final = re.compile(r"(/api(/v\d+)?/webhooks/\d+/[\w.-]+)(/slack)?/?")
_DISCORD_MARKUP: Final = re.compile(r"[\\*_~`|<]|(?<=\])\(|:(?=\w+:)")
_DISCORD_NO_PREVIEWS: Final = 1 << 2
_SLACK_PATH: Final = re.compile(r"/services/T\w*/B\w*/[\w-]+/?")
_TELEGRAM_PATH: Final = re.compile(r"/bot[^/]+/sendMessage", re.IGNORECASE)
_NTFY_OWN_FORMAT: Final = {"tpl", "template", "x-template", "m", "message", "x-message", "up", "unifiedpush"}


class Post(NamedTuple):
    """A request with a JSON body. `hint` says what to check if the server responds with 400."""

    url: str
    body: Mapping[str, Any]
    headers: Mapping[str, str] = {}
    hint: str = "check which body the receiver expects"


def compose(url: str, notification: Notification) -> Post:
    """The request for a webhook."""
    parts, fields = urlsplit(url), msgspec.structs.asdict(notification)
    host, text = parts.hostname or "", _shorten(notification.text)
    if discord := _DISCORD_PATH.fullmatch(parts.path):
        content = _DISCORD_MARKUP.sub(r"\\\g<0>", text)
        fields |= {"content": content, "allowed_mentions": {"parse": []}, "flags": _DISCORD_NO_PREVIEWS}
        if _DISCORD_HOST.fullmatch(host):
            url = _confirmed(parts._replace(path=discord[1]))
        return Post(url, fields, hint="for a forum channel, add ?thread_id= with the id of a post")
    if _SLACK_PATH.fullmatch(parts.path):
        escaped = html.escape(text, quote=False)
        return Post(url, fields | {"text": escaped, "mrkdwn": False, "unfurl_links": False})
    if _TELEGRAM_PATH.fullmatch(parts.path):
        fields |= {"text": text, "entities": _inert_words(text), "disable_web_page_preview": True}
        return Post(url, fields, hint="check ?chat_id=, and that you have written to the bot first")
    if host == "chat.googleapis.com":  # refuses unknown fields, and has no escape for <users/all>
        return Post(url, {"text": text.replace("<", "<\N{ZERO WIDTH SPACE}")})
    query = parse_qs(parts.query)
    if host.startswith("ntfy.") and not _NTFY_OWN_FORMAT & query.keys():
        return Post(url, fields | {"text": text}, {"X-Template": "yes", "X-Message": "{{.text}}"})
    if query.get("m") == ["{{.text}}"]:  # ntfy refuses a message of more than 4,096 bytes
        fields["text"] = text
    return Post(url, fields)


def _shorten(text: str) -> str:
    """Cut out the middle, because the start names the alarm and the end has the value."""
    half = (MAX_CHARACTERS - 1) // 2
    return text if len(text) <= MAX_CHARACTERS else f"{text[:half]}…{text[-half:]}"


def _confirmed(parts: SplitResult) -> str:
    """Without `wait`, Discord reports success even for a message that it does not save."""
    if "wait" not in parse_qs(parts.query):
        parts = parts._replace(query=f"{parts.query}&wait=true".lstrip("&"))
    return parts.geturl()


def _inert_words(text: str) -> list[dict[str, Any]]:
    """Mark as code what Telegram would turn into a mention, a command or a link. It counts in UTF-16 units."""
    return [
        {"type": "code", "offset": _utf16_units(text[: word.start()]), "length": _utf16_units(word[0])}
        for word in re.finditer(r"\S+", text)
        if re.search(r"[@/]|\.[^\W\d]{2}", word[0])
    ]


def _utf16_units(text: str) -> int:
    return len(text.encode("utf-16-le")) // 2
