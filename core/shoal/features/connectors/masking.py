"""Masks a connector's secret in text that a remote system may have echoed.

The text is searched as it is, and again after each layer of escapes is undone, so any mixture of percent-encoding,
backslash escapes and HTML entities is recognised. The search is in bytes, because some escapes stand for bytes.

A *form* is a spelling of the secret that undoing escapes would not reveal, such as its Base64 or its hexadecimal
digits, or the secret itself. A *layer* is the text after some rounds of undoing escapes. `Mask.apply` searches every
layer for whole forms and for parts of them, since a server may have cut its text. It then masks the corresponding bytes
of the original: with the secret `p@ssword`, `bad login p%40ssword` becomes `bad login ***`.
"""

from __future__ import annotations

import html
import re
from base64 import b64encode
from collections.abc import Iterator, Sequence
from typing import Final

from shoal.outbound.urls import HIDDEN

_LAYERS: Final = 3
# The alternatives are `%40`, an HTML entity, `\u0040` or a surrogate pair of such escapes, `\U00000040`, `\x40`, a
# control character such as `\n`, a backslash before punctuation or a space, and SQL's doubled quote.
_ESCAPE: Final = re.compile(
    rb"%[0-9a-fA-F]{2}|&#?\w{1,24};|(?:\\u[dD][89abAB][0-9a-fA-F]{2})?\\u[0-9a-fA-F]{4}"
    rb"|\\U00(?:0[0-9a-fA-F]|10)[0-9a-fA-F]{4}|\\x[0-9a-fA-F]{2}|\\[abfnrtv]|\\[!-/:-@\[-`{-~ ]|''"
)

# Short or ordinary text also occurs by chance. Masking it everywhere would make messages unreadable, and would show the
# secret by what is missing. So the shorter a match is, the more evidence it needs.
_CUT_BYTES: Final = 4
"""A part of this length is masked where the text appears to be cut off."""
_UNUSUAL_BYTES: Final = 6
"""A part of this length is masked unless it looks like ordinary words. A whole secret is masked even then."""
_ANY_BYTES: Final = 9
"""A part of this length is always masked."""
# Ordinary words are in lower case, apart from the first letter, and may have one punctuation mark at each end.
_ORDINARY: Final = re.compile(rb"[\W_]?[A-Za-z][a-z ]*[\W_]?")
# Beside one of these, the text appears to be cut off. The brackets stand for marks such as `[...]`.
_ELLIPSES: Final = (b"..", "…".encode(), b"[", b"]")
_ENDS: Final = (b"", b";", b'"', b"'", b")")

_Span = tuple[int, int]


class Mask:
    """Masks `secret`, which may be empty. `user` is sent together with it in HTTP Basic authentication."""

    def __init__(self, secret: str = "", user: str = "") -> None:
        self._forms = _forms_of(secret, user) if secret else set()
        # The byte FF never occurs in UTF-8, so ordinary text cannot match across two forms.
        self._joined = b"\xff\xff".join(sorted(self._forms))
        """All forms in one string, so that one search tells whether some bytes are part of any form."""
        self._parts = {form[at : at + _CUT_BYTES] for form in self._forms for at in range(len(form))}
        """The pieces of `_CUT_BYTES` with which a part of a form can begin."""

    def apply(self, text: str) -> str:
        """Return `text` with `***` in place of each form of the secret, and of each recognisable part of one."""
        if not self._forms:
            return text
        raw = text.encode(errors="replace")
        spans = sorted(
            (offsets[start], offsets[end])
            for layer, offsets in _layers(raw)
            for start, end in self._find(layer)
        )
        shown = bytearray()
        # `done` is the end of the last mask, and -1 before the first. Spans that overlap or touch share one mask.
        done = -1
        for start, end in spans:
            if start > done:
                shown += raw[max(done, 0) : start] + HIDDEN.encode()
            done = max(done, end)
        return (shown + raw[max(done, 0) :]).decode(errors="ignore")

    def _find(self, text: bytes) -> Iterator[_Span]:
        """Yield (start, end) for each whole form in `text`, and then for each revealing part of one."""
        for form in self._forms:
            anywhere = len(form) >= (_UNUSUAL_BYTES if _ORDINARY.fullmatch(form) else _CUT_BYTES)
            start = -1
            while (start := text.find(form, start + 1)) >= 0:
                end = start + len(form)
                # A short form counts only as a whole word: the secret "on" is not masked in "connection".
                if anywhere or not (text[start - 1 : start].isalnum() or text[end : end + 1].isalnum()):
                    yield start, end
        end = 0
        # Each match is extended as far as some form allows. One that ends no later than the previous one is skipped.
        for start in range(len(text) - _CUT_BYTES + 1):
            if text[start : start + _CUT_BYTES] in self._parts:
                previous_end, end = end, max(end, start + _CUT_BYTES)
                while end < len(text) and text[start : end + 1] in self._joined:
                    end += 1
                if end > previous_end and self._is_revealing(text, start, end):
                    yield start, end

    def _is_revealing(self, text: bytes, start: int, end: int) -> bool:
        """Whether this part of the text, which also occurs in a form of the secret, is unlikely to be chance."""
        part = text[start:end]
        if len(part) >= (_ANY_BYTES if _ORDINARY.fullmatch(part) else _UNUSUAL_BYTES):
            return True
        if text.startswith(_ELLIPSES, end) or text.endswith(_ELLIPSES, 0, start):
            return True
        # The beginning of a form is also revealing where the text, a quotation or a clause ends.
        return text[end : end + 1] in _ENDS and any(form.startswith(part) for form in self._forms)


def _forms_of(secret: str, user: str) -> set[bytes]:
    """Return the forms of a secret that undoing escapes does not lead back to."""
    sent = secret.encode()
    # A server may mistake UTF-8 for Latin-1, and `\xe9` may stand for a character instead of a byte.
    narrow = b"".join(each.encode("latin-1" if each <= "\xff" else "utf-8") for each in secret)
    plain = {sent, sent.decode("latin-1").encode(), narrow}
    # The secret may itself contain what looks like an escape, which is then undone in the text too.
    forms = {layer for form in plain for layer, _ in _layers(form)}
    encoded = {b64encode(sent), b64encode(f"{user}:{secret}".encode())}
    encoded |= {form.rstrip(b"=") for form in encoded}
    if len(sent) >= _UNUSUAL_BYTES:
        # Inside longer data, the Base64 of the secret depends on its offset.
        encoded |= {b64encode(sent[offset:]).rstrip(b"=") for offset in (1, 2)}
        forms |= {sent.hex().encode(), sent.hex().upper().encode()}
    # URL-safe Base64 has `-_` in place of `+/`, and a query string has `+` in place of a space.
    forms |= encoded | {form.translate(bytes.maketrans(b"+/", b"-_")) for form in encoded}
    return forms | {form.replace(b" ", b"+") for form in forms}


def _layers(text: bytes) -> Iterator[tuple[bytes, Sequence[int]]]:
    """Yield the text, and the text without each layer of escapes, with the original offset of each byte and the end."""
    offsets: Sequence[int] = range(len(text) + 1)
    yield text, offsets
    for _ in range(_LAYERS):
        plain = bytearray()
        plain_offsets: list[int] = []
        done = 0
        for escape in _ESCAPE.finditer(text):
            unescaped = _unescaped(escape[0])
            plain += text[done : escape.start()] + unescaped
            plain_offsets += [*offsets[done : escape.start()], *[offsets[escape.start()]] * len(unescaped)]
            done = escape.end()
        if not done:
            return
        text = bytes(plain + text[done:])
        offsets = [*plain_offsets, *offsets[done:]]
        yield text, offsets


def _unescaped(escape: bytes) -> bytes:
    if escape.startswith((b"%", b"\\x")):
        return bytes.fromhex(escape[-2:].decode())
    if escape.startswith(b"&"):
        return html.unescape(escape.decode()).encode()
    if not escape[1:2].isalpha():
        return escape[1:]
    # The detour through UTF-16 joins the surrogate pairs of JSON.
    return (
        escape.decode("unicode_escape").encode("utf-16", "surrogatepass").decode("utf-16", "replace").encode()
    )
