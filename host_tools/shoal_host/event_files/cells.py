"""Reads the numbers in a table's cells, digit by digit."""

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
"""What loggers, programs and spreadsheets write where a sensor gave no reading."""

_SIGNS: Final = {"point": ".", "comma": ","}
_THOUSANDS: Final = re.compile(r"-?[1-9][0-9]{0,2}\.[0-9]{3}")
_WITH_COMMA: Final = re.compile(r"-?[0-9]+,([0-9]{1,2}|[0-9]{4,})")
"""What can only be a decimal comma: before three digits it may separate thousands."""


def number_reader(decimal: str | None, *, with_commas_between: bool) -> Callable[[str], str | None]:
    """Reads numbers whose decimal sign is a `point` or a `comma` as JSON. The reader raises ValueError.

    It returns None for an empty cell and for a word that stands for no reading. Without `decimal` the sign is the
    point. Then 1.500 is refused as ambiguous, unless commas separate the cells of the table: whoever writes 1.500 for
    1500 separates them by something else.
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
                hint = ", say --decimal comma" if sign == "." and _WITH_COMMA.fullmatch(text) else ""
                raise ValueError(
                    f"is not a number such as 1234{sign}5: correct it{hint} or leave the column as text"
                )
        if ambiguous and _THOUSANDS.fullmatch(text):
            raise ValueError("may have a decimal point or thousands: say --decimal point or --decimal comma")
        return text.replace(sign, ".")

    return read


def shown(text: str) -> str:
    """A cell as a message quotes it."""
    return one_line(repr(text if len(text) <= 80 else text[:77] + "..."))
