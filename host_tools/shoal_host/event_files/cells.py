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
"""Matches a number such as 1.500, whose point may separate either decimals or thousands."""
_NUMBERS: Final = {
    decimal: re.compile(
        rf"-?(0|[1-9][0-9]*|[1-9][0-9]{{0,2}}(?P<between>[{between}' \u2019\xa0\u202f])"
        r"[0-9]{3}((?P=between)[0-9]{3})*)"
        rf"([{_SIGNS[decimal]}][0-9]+)?([eE][+-]?[0-9]+)?"
    )
    for decimal, between in (("point", ","), ("comma", "."))
}
"""For each decimal sign, matches a number that may have separators between its thousands."""


class NotNumberError(ValueError):
    """A cell is not a number, whichever decimal sign is chosen."""


def number_reader(
    decimal: str | None, warn: Callable[[str], None], *, with_commas_between: bool
) -> Callable[[str], str | None]:
    """Return a function that converts a table cell to the text of a JSON number, or raises ValueError.

    The function returns None for an empty cell and for a placeholder such as "n/a".

    `decimal` is the decimal sign: "point", "comma", or None to assume a point. With None, a cell like 1.500 is refused
    as ambiguous, because some locales write 1500 that way. It is accepted in a comma-separated file
    (`with_commas_between`), since those locales use another separator. Separators between thousands need a `decimal`,
    and `warn` is called for the first number that the other decimal sign would read differently.
    """
    sign = _SIGNS[decimal or "point"]
    number = re.compile(rf"-?(0|[1-9][0-9]*)({re.escape(sign)}[0-9]+)?([eE][+-]?[0-9]+)?")
    short = re.compile(rf"^(?:\+|(-))?(?={re.escape(sign)}[0-9])")
    ambiguous = decimal is None and not with_commas_between
    has_warned = False

    def without_thousands(text: str) -> str:
        nonlocal has_warned
        fitting = {name: found for name, form in _NUMBERS.items() if (found := form.fullmatch(text))}
        if not fitting:
            raise NotNumberError(
                f"is not a number such as 1234{sign}5: correct it or leave the column as text"
            )
        if decimal is None and len(fitting) > 1 and "," in text:
            raise ValueError(
                "is ambiguous: pass --decimal comma if the comma separates decimals, or --decimal point if it "
                "separates thousands"
            )
        if decimal is None or decimal not in fitting:
            raise ValueError(
                f"is not a number such as 1234{sign}5: correct it, pass --decimal {next(iter(fitting))} or leave the "
                "column as text"
            )
        between = fitting[decimal]["between"]
        plain = text.replace(between, "")
        if len(fitting) > 1 and between in ".," and not has_warned:
            has_warned = True
            warn(f"with --decimal {decimal}, {shown(text)} is read as {plain}, and so are other such numbers")
        return plain

    def read(text: str) -> str | None:
        if not number.fullmatch(text):
            if not text or NO_READING.fullmatch(text):
                return None
            # Rewrite the forms that JSON lacks: .5 becomes 0.5, -.5 becomes -0.5, and +5 becomes 5.
            text = re.sub(r"^\+(?=[0-9])", "", short.sub(r"\g<1>0", text.replace(MINUS, "-")))
            if not number.fullmatch(text):
                text = without_thousands(text)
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
