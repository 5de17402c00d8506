"""Builds webhook requests. If the URL belongs to a chat service, the body uses that service's format.

Some chat services are recognised by the URL's path alone, so an ordinary webhook could be mistaken for one. In these
cases, the body also contains the fields of an ordinary webhook.
"""

from __future__ import annotations

import html
import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple
from urllib.parse import SplitResult, parse_qs, urlsplit

from shoal.features.alarms.views import Notification

MAX_CHARACTERS: Final = 990
"""The maximum length of a chat message before escaping.

Discord allows 2,000 characters, but escaping or counting in UTF-16 units can double a message's length.
"""

_DISCORD_HOST: Final = re.compile(r"(\w+\.)?discord(app)?\.com")
_DISCORD_PATH: Final = re.compile(r"(/api(/v\d+)?/webhooks/\d+/[\w.-]+)(/slack)?/?")
_DISCORD_MARKUP: Final = re.compile(r"[\\*_~`|<]|(?<=\])\(|:(?=\w+:)")
_DISCORD_NO_PREVIEWS: Final = 1 << 2
_SLACK_PATH: Final = re.compile(r"/services/T\w*/B\w*/[\w-]+/?")
_TELEGRAM_PATH: Final = re.compile(r"/bot[^/]+/sendMessage", re.IGNORECASE)
_NTFY_UNIFIED_PUSH: Final = re.compile(r"[?&](up|(x-)?unifiedpush)=(?i:1|yes|true)(&|$)")


class Post(NamedTuple):
    """A request with a JSON body. `hint` says what to check if the server responds with 400."""

    url: str
    body: Mapping[str, Any]
    headers: Mapping[str, str] = {}
    hint: str = "check which request format the receiver expects"
    is_for_people: bool = True
    """Whether the receiver shows the text to people. Otherwise a program is assumed to read the fields."""


def compose(url: str, notification: Notification, when: str = "") -> Post:
    """Build the request that posts `notification` to the webhook at `url`. ntfy shows `when` after the text."""
    parts = urlsplit(url)
    fields = notification.body()
    host = parts.hostname or ""
    text = shorten(notification.text)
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
    # Google Chat refuses unknown fields. It cannot escape mentions, so a zero-width space breaks them up.
    if host == "chat.googleapis.com":
        return Post(url, {"text": text.replace("<", "<\N{ZERO WIDTH SPACE}")})
    if is_unified_push(url):
        return Post(url, fields, is_for_people=False)
    # These headers make the push service ntfy show the body's field `text` instead of the whole JSON.
    # Any webhook may be ntfy, and others ignore these headers. A header would override the URL's own parameter.
    query = parse_qs(parts.query)
    headers = {} if query.keys() & {"tpl", "template", "x-template"} else {"X-Template": "yes"}
    headers |= {} if query.keys() & {"m", "message", "x-message"} else {"X-Message": "{{.text}}" + when}
    is_ntfy = host.startswith("ntfy.") or query.get("m") == ["{{.text}}"]
    # ntfy allows only 4,096 bytes.
    return Post(url, fields | {"text": text} if is_ntfy else fields, headers, is_for_people=is_ntfy)


def is_unified_push(url: str) -> bool:
    """Return whether the URL asks ntfy to pass the body on to a program."""
    return bool(_NTFY_UNIFIED_PUSH.search(url))


def shorten(text: str, characters: int = MAX_CHARACTERS) -> str:
    """Shorten a long notification by removing its middle, so that the alarm's name and the observed value remain."""
    half = (characters - 1) // 2
    return text if len(text) <= characters else f"{text[:half]}…{text[-half:]}"


def _with_confirmation(parts: SplitResult) -> str:
    """Add `wait=true` to a Discord URL. Without it, Discord reports success even if it drops the message."""
    if "wait" not in parse_qs(parts.query):
        parts = parts._replace(query=f"{parts.query}&wait=true".lstrip("&"))
    return parts.geturl()


def _code_entities(text: str) -> list[dict[str, Any]]:
    """Return Telegram formatting ("entities") that marks words as code if they look like mentions, commands or links.

    Telegram then shows those words without making them active.
    """
    return [
        {"type": "code", "offset": _utf16_units(text[: word.start()]), "length": _utf16_units(word[0])}
        for word in re.finditer(r"\S+", text)
        if re.search(r"[@/]|\.[^\W\d]{2}", word[0])
    ]


def _utf16_units(text: str) -> int:
    return len(text.encode("utf-16-le")) // 2
