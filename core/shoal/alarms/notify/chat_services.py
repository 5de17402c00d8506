"""Builds webhook requests. A chat service is recognised by its URL, and is sent a body that it can display.

Some services are recognised by the URL's path alone, which may be a false match. Their bodies therefore also contain
the fields of a generic webhook.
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
"""The maximum length of a chat message. Escaping or UTF-16 can double the length, and Discord's limit is 2,000."""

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
    hint: str = "check which request format the receiver expects"


def compose(url: str, notification: Notification) -> Post:
    """Build the request that posts `notification` to the webhook at `url`."""
    parts, fields = urlsplit(url), msgspec.structs.asdict(notification)
    host, text = parts.hostname or "", _shorten(notification.text)
    if discord := _DISCORD_PATH.fullmatch(parts.path):
        content = _DISCORD_MARKUP.sub(r"\\\g<0>", text)
        fields |= {"content": content, "allowed_mentions": {"parse": []}, "flags": _DISCORD_NO_PREVIEWS}
        if _DISCORD_HOST.fullmatch(host):
            url = _with_confirmation(parts._replace(path=discord[1]))
        return Post(url, fields, hint="for a forum channel, add ?thread_id= with the id of a post")
    if _SLACK_PATH.fullmatch(parts.path):
        escaped = html.escape(text, quote=False)
        return Post(url, fields | {"text": escaped, "mrkdwn": False, "unfurl_links": False})
    if _TELEGRAM_PATH.fullmatch(parts.path):
        fields |= {"text": text, "entities": _code_entities(text), "disable_web_page_preview": True}
        return Post(url, fields, hint="check ?chat_id=, and send the bot a message first")
    if host == "chat.googleapis.com":  # Google Chat refuses unknown fields, and has no escape for mentions
        return Post(url, {"text": text.replace("<", "<\N{ZERO WIDTH SPACE}")})
    query = parse_qs(parts.query)
    if host.startswith("ntfy.") and not _NTFY_OWN_FORMAT & query.keys():
        return Post(url, fields | {"text": text}, {"X-Template": "yes", "X-Message": "{{.text}}"})
    # The URL uses an ntfy template. Shorten the text, because ntfy allows only 4,096 bytes.
    if query.get("m") == ["{{.text}}"]:
        fields["text"] = text
    return Post(url, fields)


def _shorten(text: str) -> str:
    """Shorten a long notification by removing its middle, so that the alarm's name and the observed value remain."""
    half = (MAX_CHARACTERS - 1) // 2
    return text if len(text) <= MAX_CHARACTERS else f"{text[:half]}…{text[-half:]}"


def _with_confirmation(parts: SplitResult) -> str:
    """Add `wait=true` to a Discord URL. Without it, Discord reports success even if it drops the message."""
    if "wait" not in parse_qs(parts.query):
        parts = parts._replace(query=f"{parts.query}&wait=true".lstrip("&"))
    return parts.geturl()


def _code_entities(text: str) -> list[dict[str, Any]]:
    """Return Telegram entities that format possible mentions, commands and links as code, to disable them."""
    return [
        {"type": "code", "offset": _utf16_units(text[: word.start()]), "length": _utf16_units(word[0])}
        for word in re.finditer(r"\S+", text)
        if re.search(r"[@/]|\.[^\W\d]{2}", word[0])
    ]


def _utf16_units(text: str) -> int:
    return len(text.encode("utf-16-le")) // 2
