"""Parses JSON from arguments and files as strictly as a node does."""

from __future__ import annotations

import os
import re
from typing import Any, Final

from shoal.base.decimals import exact_value
from shoal.client.selections import UNLIMITED
from shoal.errors import InvalidRequest
from shoal.model.encoding.strict_json import check_json
from shoal.system.text_files import foreign_character, not_utf8

_TEXT: Final = re.compile(r'"(?:[^"\\]|\\.)*"')
_REMEDIES: Final = (
    (r"^\s*```", "remove the lines with ```, which belong to the page that the JSON was copied from"),
    (r"^\s*(//|/\*|#)", "remove the comment: JSON does not allow comments"),
    (r"\b(NaN|nan|inf|Infinity)\b", "JSON has no NaN and no infinity: write null, or leave the name out"),
    (r"\b(None|True|False)\b", "write null, true and false"),
    (r"(^|[\[{,:])\s*'", "strings and names need double quotes"),
    (r",\s*([\]}]|$)", "remove the comma after the last item"),
    (r"[\]}]\s*[\[{]", "write each value on a line of its own"),
    (r'^[^\[{"]*$', "text needs quotes of its own: '\"text\"'"),
)
"""Patterns for common JSON mistakes, each with its remedy. The first match outside string literals applies."""


def read_json(text: str | bytes, what: str) -> Any:
    """Parse `text` as strict JSON. An ordinary decoder would silently drop duplicate keys and round numbers.

    Raises InvalidRequest with the input's name (`what`), a reason and a remedy.
    """
    raw = os.fsencode(text) if isinstance(text, str) else text
    check_json_text(raw, what)
    return exact_value(raw, None)


def check_json_text(raw: bytes, what: str) -> None:
    """Like `read_json`, but without a result."""
    try:
        check_json(raw, UNLIMITED)
    except InvalidRequest as error:
        remedy = _remedy(raw, error.detail)
        detail = f"{what} is {error.detail}" + (f"; {remedy}" if remedy else "")
        raise InvalidRequest(detail, pointer=what) from error


def _remedy(raw: bytes, detail: str) -> str:
    try:
        text = raw.decode()
    except UnicodeDecodeError as error:
        return not_utf8(error)
    if at := re.search(r"\(byte (\d+)\)", detail):
        foreign = foreign_character(raw[int(at[1]) :].decode(errors="ignore")[:1])
        if foreign:
            return foreign
    outside = _TEXT.sub('""', text)
    if "truncated" in detail and outside.lstrip().startswith(("[", "{")):
        return (
            "it does not end: write each value on one line or all in one array, or check for a truncated file"
        )
    return next((remedy for pattern, remedy in _REMEDIES if re.search(pattern, outside)), "")
