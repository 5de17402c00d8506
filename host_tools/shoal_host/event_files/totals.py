"""Recognises the rows of totals that spreadsheets and reports put below a table."""

from __future__ import annotations

import re
from typing import Final

from shoal_host.event_files.layout import TIME, VALUE

_LABEL: Final = re.compile(
    r"((grand|sub|overall) ?)?(totals?|totale|totaal|totalt|sum|summe|summa|suma|somme|som|gesamt(summe)?|insgesamt"
    r"|summary|average|avg|mean|mittelwert|durchschnitt|moyenne|min(imum)?|max(imum)?|count|\u03a3|\u2211)(?!\w).{0,40}",
    re.IGNORECASE,
)
_PLAIN_LABEL: Final = re.compile(r"(grand )?(totals?|sum|summe|gesamt):?", re.IGNORECASE)


def is_totals(row: list[str], first_row: list[str], times: list[int]) -> bool:
    """Return whether `row` has a label such as "Total", and lacks the time or number that a reading has there.

    `first_row` is the table's first row of data, and `times` are the indexes of the time columns, if any were named.
    """
    # This spares nearly every row the search for a label.
    if times and times[0] < len(row) and row[times[0]][:1].isdecimal():
        return False
    labels = [at for at, cell in enumerate(row) if _LABEL.fullmatch(cell)]
    if not labels:
        return False
    times = times or [at for at, cell in enumerate(first_row) if TIME.match(cell)]
    if times:
        # A row of totals has no digit in any time column, unless that cell is the label, as in "Total 2025".
        return not any(at not in labels and re.search(r"\d", row[at]) for at in times if at < len(row))
    # Without times, the label must be in the first column, where the first row has a value. Further right, a word such
    # as "max" may be what a sensor reports when it is out of range.
    is_label = _PLAIN_LABEL.fullmatch(row[0]) or (labels[0] == 0 and any(map(VALUE.match, row)))
    return bool(is_label and first_row and VALUE.match(first_row[0]))


def may_be_totals(row: list[str]) -> bool:
    """Return whether `row` is either a row of totals, or the reading of something that is named "Total"."""
    return bool(_PLAIN_LABEL.fullmatch(next(filter(None, row)))) and not any(map(TIME.match, row))
