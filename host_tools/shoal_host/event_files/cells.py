"""Reads the numbers in a table's cells without losing digits."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from shoal_host.event_files.conventions import Convention, Decision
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
_WHOLE: Final = r"-?(0|[1-9][0-9]*)"
_EXPONENT: Final = r"([eE][+-]?[0-9]+)?"
_INTEGER: Final = re.compile(_WHOLE + _EXPONENT)
_PLAIN: Final = {
    decimal: re.compile(rf"{_WHOLE}([{sign}][0-9]+)?{_EXPONENT}") for decimal, sign in _SIGNS.items()
}
_GROUPED: Final = {
    decimal: re.compile(
        rf"-?[1-9][0-9]{{0,2}}(?P<between>[{between}' \u2019\xa0\u202f])[0-9]{{3}}((?P=between)[0-9]{{3}})*"
        rf"([{_SIGNS[decimal]}][0-9]+)?"
    )
    for decimal, between in (("point", ","), ("comma", "."))
}
"""For each decimal sign, matches a number that has separators between its thousands."""
_SHORT: Final = re.compile(r"^(?:\+|(-))?(?=[.,][0-9])")
_PADDING: Final = re.compile(r"^(?:\+(?=[0-9])|(-))?(?:0+(?=[0-9]+,[0-9]))?")
"""Matches a plus sign, and zeros before a number with a comma. Other zeros may belong to a code, as in 01.2."""


class NotNumberError(ValueError):
    """A cell is not a number, whichever decimal sign is chosen."""


def numbers_in(text: str) -> dict[str, str]:
    """Return the JSON number that `text` stands for with each decimal sign that it fits, "point" before "comma"."""
    # Rewrite the forms that JSON lacks: .5 becomes 0.5, -.5 becomes -0.5, +5 becomes 5, and 05,5 becomes 5,5.
    text = _PADDING.sub(r"\1", _SHORT.sub(r"\g<1>0", text.replace(MINUS, "-")))
    numbers = {}
    for decimal, sign in _SIGNS.items():
        if _PLAIN[decimal].fullmatch(text):
            numbers[decimal] = text.replace(sign, ".")
        elif grouped := _GROUPED[decimal].fullmatch(text):
            numbers[decimal] = text.replace(grouped["between"], "").replace(sign, ".")
    return numbers


def has_sign(text: str) -> bool:
    """Return whether the decimal sign could matter to the meaning of `text`."""
    return "." in text or "," in text


def number_reader(
    decimal: str | None, decision: Decision | None, warn: Callable[[str], None], *, with_commas_between: bool
) -> Callable[[str], str | None]:
    """Return a function that converts the cells of one file to the text of JSON numbers, or raises ValueError.

    The function returns None for an empty cell and for a placeholder such as "n/a".

    The decimal sign is the user's `decimal`, or else that of `decision`, or else that of the first cell with a sign.
    That cell is refused if it fits both signs, as 1.500 does. Only in a comma-separated file (`with_commas_between`)
    does 1.500 have a usual meaning, since the locales that write 1500 that way mostly use another separator.
    `warn` is called for the first such cell whose sign is taken to separate thousands.
    """
    convention = Convention(Decision(decimal, "") if decimal else decision)
    has_warned = False

    def read(text: str) -> str | None:
        nonlocal has_warned
        decided = convention.decision
        if (_PLAIN[decided.way] if decided else _INTEGER).fullmatch(text):
            return text.replace(",", ".")
        if not text or NO_READING.fullmatch(text):
            return None
        numbers = numbers_in(text)
        example = f"1234{_SIGNS[decided.way if decided else 'point']}5"
        if not numbers:
            raise NotNumberError(f"is not a number such as {example}: correct it or leave the column as text")
        if not has_sign(text):
            return numbers["point"]
        way = convention.way_of(text, numbers, "point" if with_commas_between and "," not in text else None)
        if way is None:
            sign, other = ("comma", "point") if "," in text else ("point", "comma")
            raise ValueError(
                f"is ambiguous, because nothing shows the decimal sign: pass --decimal {sign} if the {sign} separates "
                f"decimals, or --decimal {other} if it separates thousands"
            )
        if way not in numbers:
            fitting = next(iter(numbers))
            raise ValueError(
                f"is not a number such as {example}: correct it, pass --decimal {fitting} or leave the column as text"
                if decimal or decided is None
                else f"needs a decimal {fitting}, but {deciding_cell(decided)} is read with a decimal {way}: "
                "write all numbers in one way"
            )
        if len(numbers) > 1 and _SIGNS[way] not in text and decided and not has_warned:
            has_warned = True
            cause = f"with --decimal {decimal}" if decimal else f"because of {deciding_cell(decided)}"
            warn(f"{cause}, {shown(text)} is read as {numbers[way]}, and so are other such numbers")
        return numbers[way]

    return read


def deciding_cell(decision: Decision) -> str:
    """Name the cell that has made a decision, for use in a message."""
    return shown(decision.cell) + ("" if decision.line is None else f" in line {decision.line}")


def shown(text: str) -> str:
    """Return a cell's text, quoted and shortened for use in a message."""
    return one_line(repr(text if len(text) <= 80 else text[:77] + "..."))
