"""Reads the numbers in a table's cells without losing digits."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from shoal_host.terminal.exits import one_line

MINUS: Final = "\u2212"
"""The typographic minus sign, which spreadsheets and web pages write in some languages."""
NO_READING: Final = re.compile(
    r"[-+\u2212]?(nan|inf|infinity|ovf)|-?nan\(ind\)|n/?a|n\.a\.?|n/?c|null|none|nil|undefined|unavailable|unknown"
    r"|missing|invalid|offline|err|error|no ?(data|value|reading)|not available|<na>|\\N"
    r"|#[a-zäöü/0 ]+[!?]?|#+|err:\d+|\?+|[*+]+|[-\u2212\u2013\u2014]+([.,]-+)?",
    re.IGNORECASE,
)
"""The words that loggers, programs and spreadsheets write when a sensor gave no reading."""

_SIGNS: Final = {"point": ".", "comma": ","}
_THOUSANDS: Final = re.compile(r"-?[1-9][0-9]{0,2}\.[0-9]{3}")
_WITH_COMMA: Final = re.compile(r"-?[0-9]+,([0-9]{1,2}|[0-9]{4,})")
"""Matches a number with a decimal comma, except forms like 1,500 whose comma may separate thousands."""


def number_reader(decimal: str | None, *, with_commas_between: bool) -> Callable[[str], str | None]:
    """Return a function that converts a table cell to the text of a JSON number, or raises ValueError.

    The function returns None for an empty cell and for a placeholder such as "n/a".

    `decimal` is the decimal sign: "point", "comma", or None to assume a point. With None, a cell like 1.500 is refused
    as ambiguous, because some locales write 1500 that way. It is accepted in a comma-separated file
    (`with_commas_between`), since those locales use another separator.
    """
    sign = _SIGNS[decimal or "point"]
    number = re.compile(rf"-?(0|[1-9][0-9]*)({re.escape(sign)}[0-9]+)?([eE][+-]?[0-9]+)?")
    short = re.compile(rf"^(?:\+|(-))?(?={re.escape(sign)}[0-9])")
    ambiguous = decimal is None and not with_commas_between

    def read(text: str) -> str | None:
        if not number.fullmatch(text):
            if not text or NO_READING.fullmatch(text):
                return None
            text = re.sub(r"^\+(?=[0-9])", "", short.sub(r"\g<1>0", text.replace(MINUS, "-")))
            if not number.fullmatch(text):
                hint = ", pass --decimal comma" if sign == "." and _WITH_COMMA.fullmatch(text) else ""
                raise ValueError(
                    f"is not a number such as 1234{sign}5: correct it{hint} or leave the column as text"
                )
        if ambiguous and _THOUSANDS.fullmatch(text):
            raise ValueError(
                "is ambiguous, because the point may separate decimals or thousands: "
                "pass --decimal point or --decimal comma"
            )
        return text.replace(sign, ".")

    return read


def shown(text: str) -> str:
    """Return a cell's text, quoted and shortened for use in a message."""
    return one_line(repr(text if len(text) <= 80 else text[:77] + "..."))
