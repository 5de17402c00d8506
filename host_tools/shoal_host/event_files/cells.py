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
_WHOLE: Final = r"-?(?:0|[1-9][0-9]*)"
_EXPONENT: Final = r"(?:[eE][+-]?[0-9]+|)"
_PLAIN: Final = {
    decimal: re.compile(rf"{_WHOLE}(?:[{sign}][0-9]+|){_EXPONENT}") for decimal, sign in _SIGNS.items()
}
_ALL_PLAIN: Final = {
    decimal: re.compile(rf"{number}(?:\0{number})*")
    for decimal, number in [
        (None, _WHOLE + _EXPONENT),
        *((key, each.pattern) for key, each in _PLAIN.items()),
    ]
}
"""For each decimal sign, and for None while there is none, matches plain numbers with NUL between them."""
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
    text = text.replace(MINUS, "-")
    if text.startswith(("+", "-", ".", ",", "0")):
        text = _PADDING.sub(r"\1", _SHORT.sub(r"\g<1>0", text))
    elif not text[:1].isdigit():
        return {}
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


class NumberReader:
    """Converts the cells of one file to the text of JSON numbers.

    The decimal sign is the user's `decimal`, or else that of `decision`, or else that of the first cell with a sign.
    That cell is refused if it fits both signs, as 1.500 does. Only in a comma-separated file (`with_commas_between`)
    does 1.500 have a usual meaning, since the locales that write 1500 that way mostly use another separator.
    `warn` is called for the first such cell whose sign is taken to separate thousands.
    """

    def __init__(
        self,
        decimal: str | None,
        decision: Decision | None,
        warn: Callable[[str], None],
        *,
        with_commas_between: bool,
    ) -> None:
        self._decimal = decimal
        self._convention = Convention(Decision(decimal, "") if decimal else decision)
        self._warn = warn
        self._with_commas_between = with_commas_between
        self._has_warned = False

    def plain(self, cells: list[str]) -> list[str] | None:
        """Return the numbers if all cells are written as in JSON, apart from the decimal sign. Otherwise None."""
        decided = self._convention.decision
        # No cell has a NUL character, because `Lines` takes that for the trace of a power cut.
        joined = "\0".join(cells)
        if not _ALL_PLAIN[decided and decided.way].fullmatch(joined):
            return None
        return joined.replace(",", ".").split("\0") if "," in joined else cells

    def read(self, text: str) -> str | None:
        """Return a cell's number, or None for an empty cell and a placeholder such as "n/a". Raises ValueError."""
        decimal = self._decimal
        decided = self._convention.decision
        if plain := self.plain([text]):
            return plain[0]
        if not text or NO_READING.fullmatch(text):
            return None
        numbers = numbers_in(text)
        example = f"1234{_SIGNS[decided.way if decided else 'point']}5"
        if not numbers:
            raise NotNumberError(f"is not a number such as {example}: correct it or leave the column as text")
        if not has_sign(text):
            return numbers["point"]
        way = self._convention.way_of(
            text, numbers, "point" if self._with_commas_between and "," not in text else None
        )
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
        if len(numbers) > 1 and _SIGNS[way] not in text and decided and not self._has_warned:
            self._has_warned = True
            cause = f"with --decimal {decimal}" if decimal else f"because of {deciding_cell(decided)}"
            self._warn(f"{cause}, {shown(text)} is read as {numbers[way]}, and so are other such numbers")
        return numbers[way]


def deciding_cell(decision: Decision) -> str:
    """Name the cell that has made a decision, for use in a message."""
    return shown(decision.cell) + ("" if decision.line is None else f" in line {decision.line}")


def shown(text: str) -> str:
    """Return a cell's text, quoted and shortened for use in a message."""
    return one_line(repr(text if len(text) <= 80 else text[:77] + "..."))
