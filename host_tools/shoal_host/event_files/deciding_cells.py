"""Searches a file for the cells that decide its decimal sign and its order of day and month (see `conventions`).

A search ends at the first such cell. A cell that contradicts it is found when the rows are converted.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from shoal_host.event_files.cells import has_sign, numbers_in, shown
from shoal_host.event_files.conventions import Decision
from shoal_host.event_files.dates import DAY_AND_MONTH, fitting_orders, usual_order
from shoal_host.event_files.times import format_options

_MOST_TIMES: Final = 1_000
"""How many different times `doubts_of_order` counts. That is enough, because it sees few different dates."""


def decide_decimal(cells: Iterable[tuple[int, str]], *, with_commas_between: bool) -> Decision | None:
    """Return the decimal sign that one of the `cells` shows. Each is a line number and a text."""
    for line, text in cells:
        if has_sign(text) and len(numbers := numbers_in(text)) == 1:
            (way,) = numbers
            return Decision(way, text, line, is_unusual=with_commas_between and way == "comma")
    return None


def decide_order(times: Iterable[tuple[int, str]]) -> Decision | None:
    """Return the order of day and month that one of the `times` shows. Each is a line number and a text.

    If the first time is written in another way, such as ISO 8601, the file is spared the search.
    """
    for number, (line, text) in enumerate(times):
        date = DAY_AND_MONTH.search(text)
        if date is None and number == 0:
            break
        if date is not None and len(orders := fitting_orders(date)) == 1:
            return Decision(orders[0], text, line, is_unusual=usual_order(date) not in {None, *orders})
    return None


def doubts_of_order(times: Iterable[tuple[int, str]]) -> list[str]:
    """Return a warning if the usual order, which no cell has confirmed, gives an unlikely history.

    That is the case if 03.01.2026, 03.02.2026 and so on each have many times: whole days, a month apart. A meter that
    is read on the first of each month has the same dates, but one time for each.
    """
    dates: set[str] = set()
    texts: set[str] = set()
    first = None
    for _, text in times:
        date = DAY_AND_MONTH.search(text)
        first = first or date
        if date is None or first is None or int(date["first"]) != int(first["first"]):
            return []
        dates.add(date[0])
        if len(texts) < _MOST_TIMES:
            texts.add(text)
    if first is None or len(dates) < 2 or len(texts) <= 2 * len(dates):
        return []
    return [
        (
            f"dates such as {shown(first.string)} are ambiguous: with the day first, the rows lie on one day of each "
            f"month. To say what is meant, add {format_options(first.string)}"
        )
    ]
