"""Parses the times in a table's cells. Ambiguous times are refused, since a stored time cannot be changed.

`checked_format` validates the user's format, and `time_reader` returns the function that parses each cell. A Unix time
needs no zone. Any other time gets its zone from the first of these that has one:

1. The cell itself, as in `2026-03-01 08:15 CET`.
2. The *heading*, which is the column's name and unit, as in `Time (UTC+1)`.
3. The option --time-zone, which is the parameter `zone` throughout.

An abbreviation can stand for several offsets, its *meanings*, and `zone` then chooses among them. A heading or a local
abbreviation that contradicts `zone` is an error. A parameter `named` is the regex match of a zone in a cell or heading.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import cache
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from shoal.model.time.timestamps import read_iso_time, within_day
from shoal.model.time.zones import OFFSET, UNIVERSAL, ZONE, ZONE_HOURS, offset_of
from shoal_host.event_files.cells import MINUS, deciding_cell
from shoal_host.event_files.conventions import Convention, Decision
from shoal_host.event_files.dates import (
    DAY_AND_MONTH,
    HALF_DAY,
    fitting_orders,
    possible_formats,
    read_plain_time,
    usual_order,
    with_year_first,
)

ReadTime = Callable[[str], datetime]
"""A function that converts a cell's text to a timezone-aware datetime, or raises ValueError with the reason."""

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
UNIX_UNITS: Final = {"seconds": 1, "milliseconds": 10**3, "microseconds": 10**6, "nanoseconds": 10**9}
"""Maps each unit of Unix time to the number of such units in a second."""

_NO_OFFSET: Final = timedelta()
_UNIX_SECONDS: Final = range(10**8, 10**10)
"""The accepted Unix times in seconds (1973 to 2286). A time given in the wrong unit falls outside this range."""
_UNIX_TIME: Final = re.compile(r"([0-9]{1,20})(?:[.,]([0-9]{1,9}))?")
_ISO_TIME: Final = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d.*(?<!z)", re.ASCII)
"""Matches the cells that are read as ISO 8601 even if they do not fit the given format."""
_COMPACT_TIME: Final = re.compile(r"\d{8}[Tt]")
_SECONDS: Final = re.compile(r":\d\d:\d\d(?:[.,]\d+)?$")
_SHORTHANDS: Final = {"%F": "%Y-%m-%d", "%T": "%H:%M:%S", "%R": "%H:%M", "%D": "%m/%d/%y", "%e": "%d"}
"""Expansions of the directives that `man strftime` describes but Python's strptime does not accept."""

_ABBREVIATION: Final = (
    rf"(?:IST|AST|WES?T|(?i:{'|'.join(sorted(ZONE_HOURS.keys() - {'IST', 'AST', 'WET', 'WEST'}))}))"
)
"""A pattern for time zone abbreviations. Those that are also ordinary words match only in upper case."""
_ZONE_IN_HEADING: Final = re.compile(
    r"(?P<region>(?:Africa|America|Asia|Atlantic|Australia|Europe|Indian|Pacific)/[\w/-]+)"
    rf"|(?:(?<![A-Za-z])(?i:UTC|GMT) ?|(?<![^ (\[])(?=.\d\d:?\d\d)){OFFSET}"
    r"|(?<![A-Za-z])(?:(?i:UTC|GMT|Zulu)|(?<=[(\[])(?:Z|UT)(?=[)\]]))(?![A-Za-z]| ?[+-]\d| (?i:plus|minus))"
    rf"|(?<![A-Za-z])(?P<name>{_ABBREVIATION}(?:/{_ABBREVIATION})?)(?![A-Za-z])"
)
"""Its four lines match a region (Europe/Berlin), an offset (UTC+1), UTC itself, and abbreviations (CET/CEST)."""
_IF_ALL_ALIKE: Final = (
    "If all times are written like this one, pass {}, and import into a new stream "
    "if any rows are stored already"
)
_DIGITS: Final = {"Y": 4, "j": 3, "f": 0} | dict.fromkeys("ymdHIMS", 2)
"""Maps each numeric strptime directive to its number of digits. `%f` maps to 0 because its length varies."""
_ADJACENT: Final = re.compile(rf"(?:%[{''.join(_DIGITS)}]){{2,}}")
_ZONE_IN_FORMAT: Final = re.compile(
    rf"(%[^zZ])|\s*\(?(?:%[zZ]|[+-]\d\d:?\d\d|(?:{'|'.join([*UNIVERSAL, *ZONE_HOURS])})(?![A-Za-z]))\)?"
)
"""Matches a zone in a format. Any other directive matches as group 1, so that it can be kept."""


@cache
def checked_format(form: str) -> str:
    """Validate the time format `form`, and return it normalised for `time_reader`.

    Any time zone in the format is replaced by a trailing `%z`. Raises ValueError if the format is invalid or would lose
    a part of the time, such as the year or PM.
    """
    if form in {"%s", "%s.%f"}:
        return "seconds"
    if form in UNIX_UNITS:
        return form
    if "%" not in form:
        raise ValueError(f"is neither a format such as '%d.%m.%Y %H:%M' nor one of {', '.join(UNIX_UNITS)}")
    # This also turns `%-d` into `%d`. strptime refuses the former, but needs no leading zero anyway.
    form = re.sub(r"%-?(.)", lambda found: _SHORTHANDS.get(f"%{found[1]}", f"%{found[1]}"), form)
    # Remove the zone from the format, because strptime ignores zone names. Each cell's zone is parsed separately.
    with_zone, form = form, _ZONE_IN_FORMAT.sub(lambda found: found[1] or "", form)
    # Write a time whose parts all differ, and read it back, to see which parts the format loses.
    evening = datetime(2026, 11, 23, 20, 15, 45, tzinfo=UTC)
    # Python 3.15 refuses a day without a year in its own words, so such a format is tried with a wrong year.
    year, directive = ("", "") if {*"YyGcx"} & {*re.findall("%(.)", form)} else (" 1900", " %Y")
    try:
        read_back = datetime.strptime(evening.strftime(form) + year, form + directive).replace(tzinfo=UTC)
    except (ValueError, re.error) as error:
        raise ValueError(f"cannot be read back as a time: {error}") from error
    if read_back.date() != evening.date():
        lost = "the year" if (read_back.month, read_back.day) == (evening.month, evening.day) else "the date"
        raise ValueError(
            f"leaves out {lost}: it needs year, month and day (%Y, %m, %d). "
            "If the date has a column of its own, pass both columns, as in --time-column Date "
            "--time-column Time, and give one format that covers both"
        )
    if read_back.hour == evening.hour - 12 or (
        "%I" not in form and re.search(r"%p|(?<!%)[AaPp][Mm]\b", form)
    ):
        raise ValueError("loses PM: write %I with %p for a 12-hour clock, or %H alone for a 24-hour clock")
    if (read_back.minute and not read_back.hour) or (read_back.second and not read_back.minute):
        raise ValueError("leaves out the hour or the minute: write them as %H and %M")
    return form if form == with_zone else form + "%z"


def zones_in(heading: str) -> list[re.Match[str]]:
    """Return the time zones mentioned in a column's name or unit, with the ambiguous abbreviations last."""
    # Offsets are written with various dashes and spaces, as in `UTC - 5` or `UTC+ 1`. Attach a plain sign to the digit.
    heading = re.sub(r" ?[-\u2212\u2010-\u2014] ?(?=\d)", " -", heading)
    heading = re.sub(r"\+ ", "+", heading)
    # Separate the words of names such as timeUTC and dateutc.
    heading = re.sub(r"(?i)(date|time(?:stamp)?)", r" \1 ", heading)
    return sorted(_ZONE_IN_HEADING.finditer(heading), key=lambda found: found["name"] is not None)


def time_reader(
    form: str | None, zone: tzinfo | None, heading: str, order: Decision | None = None
) -> ReadTime:
    """Return a function that parses the times of one file, in the order of its rows.

    They are in ISO 8601 or in `form`, a result of `checked_format`. Without one, any date with one meaning will do,
    and also a date such as 03/04/2026 if `order` or the first such date decides between day and month.

    A time that names no zone is interpreted in `zone`, or in a zone mentioned in `heading` (the column's name and
    unit). A local time that occurred twice is resolved to its first occurrence.
    """
    of_heading = zones_in(heading)
    convention = Convention(order)
    is_first = True
    takes_whole_days = form is None

    def read(text: str) -> datetime:
        nonlocal is_first, takes_whole_days
        if form in UNIX_UNITS and (number := _UNIX_TIME.fullmatch(text)):
            return _unix_time(number, form)
        text = text.replace(MINUS, "-")
        has_format = form is not None and form not in UNIX_UNITS
        found = _time_and_zone(text, form) if has_format else _time_and_zone(_ordered(text, convention), None)
        if found is None:
            raise ValueError(_advice(text, form, is_first=is_first))
        is_first = False
        when, named = found
        # After rows with a time of day, a bare date was probably cut off, and may even have lost a digit of its day.
        if ":" in text or _COMPACT_TIME.match(text):
            takes_whole_days = False
        elif not takes_whole_days and form in {None, *UNIX_UNITS}:
            raise ValueError("has no time of day, unlike the other times: add one, such as 00:00")
        if when.tzinfo is not None:
            return when
        if named is not None:
            return when.replace(tzinfo=_zone_of_cell(named, when, zone))
        local = zone
        for mentioned in of_heading:
            local = _zone_of_heading(mentioned, when, local)
        if local is None:
            raise ValueError("has no offset from UTC: name the zone, as in --time-zone Europe/Berlin")
        first, second = _offsets(when, local)
        # The offset rises in an hour that the clocks skip, and falls in one that they repeat.
        if first < second:
            raise ValueError(
                f"never came in {local}, where clocks skipped that hour: if the logger's clock "
                "ignores daylight saving time, "
                f"pass its offset, as in --time-zone={when.replace(tzinfo=local):%z}"
            )
        return when.replace(tzinfo=local)

    return read


def _ordered(text: str, convention: Convention) -> str:
    """Return `text` with a date that has one meaning. Raises ValueError if the file's order does not give it one."""
    date = DAY_AND_MONTH.search(text)
    if date is None or not (fitting := fitting_orders(date)):
        return text
    order = convention.way_of(text, fitting, usual_order(date))
    if order in fitting:
        return with_year_first(date, order)
    if not (options := format_options(text)):
        return text  # the order is not all that is wrong
    if convention.decision is None:
        raise ValueError(
            f"is ambiguous, because nothing shows whether the day or the month comes first: pass {options}"
        )
    # Without a line, the decision was made on the way, and may rest on nothing but the usual order.
    advice = f". {_IF_ALL_ALIKE.format(options)}" if convention.decision.line is None else ""
    raise ValueError(
        f"has the {fitting[0]} first, but {deciding_cell(convention.decision)} is read with the {order} first: "
        f"write all dates in one order{advice}"
    )


def may_be_time(text: str) -> bool:
    """Return whether `text` is a date or a Unix time, given a suitable format and zone."""
    return bool(fitting_unit(text) or _time_and_zone(text, None) or fitting_formats(text))


def fitting_formats(text: str) -> dict[str, str]:
    """Return the formats that read `text`, by words for their order of day, month and year."""
    return {order: each for order, each in possible_formats(text).items() if _fits(text, each)}


def format_options(text: str) -> str:
    """List the option that reads `text` in each of its meanings, for use in a message."""
    return ", or ".join(
        f"--time-format {shlex.quote(each)} for {order}" for order, each in fitting_formats(text).items()
    )


def misread_time(text: str, typed_format: str, zone: tzinfo | None) -> datetime | None:
    """Parse `text` as older releases of shoal did, in order to recognize rows that they imported.

    Those releases used plain strptime, which ignores zone names and splits digits greedily. Return None if they could
    not parse `text`, or if the format is not affected by these flaws.
    """
    if zone is None and "%z" not in typed_format:
        return None
    if checked_format(typed_format) != typed_format or _runs_in(typed_format):
        with suppress(ValueError, re.error):
            when = datetime.strptime(text, typed_format)  # noqa: DTZ007 - the zone is added next
            return when if when.tzinfo else when.replace(tzinfo=zone)
    return None


def _unix_time(number: re.Match[str], unit: str) -> datetime:
    whole, fraction = number.groups("")
    parts = UNIX_UNITS[unit]
    if int(whole) // parts not in _UNIX_SECONDS:
        fitting = fitting_unit(number.string)
        remedy = f"pass --time-format {fitting}" if fitting else "it may count from the logger's start"
        raise ValueError(f"is not a time between 1973 and 2286 in {unit} since 1970: {remedy}")
    return EPOCH + timedelta(0, 0, int(whole + fraction) * 10**6 // (parts * 10 ** len(fraction)))


def fitting_unit(text: str) -> str | None:
    """Return the unit in which `text` is a likely Unix time, or None."""
    if not (number := _UNIX_TIME.fullmatch(text)):
        return None
    whole = int(number[1])
    return next((unit for unit, parts in UNIX_UNITS.items() if whole // parts in _UNIX_SECONDS), None)


def _time_and_zone(text: str, form: str | None) -> tuple[datetime, re.Match[str] | None] | None:
    """Parse `text`, and return the time and the regex match of its time zone, or None if there is no such time.

    The zone is matched separately only if `text` cannot be parsed as a whole. Otherwise the match is None.
    """
    bare = form and form.removesuffix("%z")
    if (when := _parsed(text, bare)) is not None:
        return when, None
    for named in reversed(list(ZONE.finditer(text[:100]))):
        # The two are equal if the format announces no zone.
        if bare == form and named[0].startswith("-") and not _SECONDS.search(text, 0, named.start()):
            continue  # not necessarily a UTC offset: "-11:00" may be part of the range 10:00-11:00
        when = _parsed(text[: named.start()] + text[named.end() :], bare)
        if when is not None and when.tzinfo is None:
            return when, named
    return None


def _advice(text: str, form: str | None, *, is_first: bool) -> str:
    """Say why `text` is no time in the format `form`, and what to do."""
    if unit := fitting_unit(text):
        return f"may be a Unix time: name its unit, as in --time-format {unit}"
    if re.fullmatch(r"\d\d?:\d\d[\d:.]*( ?[AaPp][Mm])?", text):
        return (
            "is not a time with a date: if date and time are separate columns, pass both, as in --time-column Date "
            "--time-column Time"
        )
    if not (options := format_options(text)):
        return (
            "is not a time such as 2026-03-01T08:15:00+01:00: say how times are written, "
            "as in --time-format '%d.%m.%Y %H:%M', or correct it"
        )
    if not is_first:
        return f"is not a time like those above it: correct it. {_IF_ALL_ALIKE.format(options)}"
    problem = "is not a time in the given format" if form else "has no certain meaning without a format"
    return f"{problem}: pass {options}"


def _fits(text: str, form: str) -> bool:
    try:
        found = _time_and_zone(text, checked_format(form))
    except ValueError:
        return False
    return found is not None


def _parsed(text: str, form: str | None) -> datetime | None:
    """Parse `text` as ISO 8601, in the format `form`, or without one as a plain date. Return None if all fail."""
    if form is None:
        return read_iso_time(text) or read_plain_time(text)
    # strptime knows neither `p.m.` nor more than six decimals.
    if "%p" in form:
        text = HALF_DAY.sub(r"\1m", text)
    if ".%f" in form or ",%f" in form:
        text = re.sub(r"(?<=:\d\d[.,]\d{6})\d+", "", text)
    # strptime refuses 24:00, so it is read as 00:00, and `days` is then 1.
    of_day, days = within_day(text)
    if (padded := _with_all_digits(of_day, form)) is not None:
        with suppress(ValueError, OverflowError):
            return datetime.strptime(padded, form) + timedelta(days)  # noqa: DTZ007 - the caller adds the zone
    # Without hyphens, or with the day before the month, only the format knows the order of the digits.
    return read_iso_time(text) if _ISO_TIME.fullmatch(text) and "%Y-%d" not in form else None


def _with_all_digits(text: str, form: str) -> str | None:
    """Return `text` with leading zeros restored in its time of day, so that 45 becomes 0045 for `%H%M`.

    Return None if `text` does not match `form`. Raises ValueError if missing digits make the time ambiguous.
    """
    runs = _runs_in(form)
    if not runs:
        return text
    found = _digit_runs(form).fullmatch(text)
    if found is None:
        return None
    # Pad from the right, so that the offsets of earlier groups stay valid. `run[1::2]` is "HM" for "%H%M".
    for group, run in reversed(list(enumerate(runs, 1))):
        digits = sum(_DIGITS[letter] for letter in run[1::2])
        missing = digits - len(found[group])
        # These are the most zeros that may be missing. For `%H%M%S`, 81500 is 08:15:00, but 1500 might mean 15:00.
        if missing > {"%H%M": 3, "%I%M": 1, "%H%M%S": 1, "%I%M%S": 1}.get(run, 0):
            raise ValueError(
                f"has fewer than {digits} digits for {run}, so it is ambiguous: add the leading zeros"
            )
        text = text[: found.start(group)] + "0" * missing + text[found.start(group) :]
    return text


@cache
def _runs_in(form: str) -> list[str]:
    return _ADJACENT.findall(form)


@cache
def _digit_runs(form: str) -> re.Pattern[str]:
    """Return a regex for the time format `form`, with a group for each run of numeric directives like `%H%M`."""

    def pattern(part: str) -> str:
        if _ADJACENT.fullmatch(part):
            return r"(\d+)"
        if part[0] == "%":
            return r" ?\d+" if part[1:] in _DIGITS else ".{1,30}?"
        return r"\s+" if part.isspace() else re.escape(part)

    return re.compile(
        "".join(map(pattern, re.findall(rf"{_ADJACENT.pattern}|%.|\s+|.", form))), re.IGNORECASE
    )


def _zone_of_heading(named: re.Match[str], when: datetime, zone: tzinfo | None) -> tzinfo:
    """Return the time zone that a column's name or unit mentions. Raises ValueError if it contradicts `zone`."""
    if named["region"]:
        return _zone_of_region(named["region"], when, zone)
    if not named["name"]:
        return _choose_offset(named[0].strip(), [offset_of(named)], when, zone)
    names = named["name"].upper().split("/")
    if len(names) == 1:
        return _zone_of_cell(named, when, zone)
    # A pair such as CET/CEST stands for a zone with daylight saving time.
    meanings = [timedelta(hours=hours) for name in names for hours in ZONE_HOURS[name]]
    if zone is not None and set(_offsets(when, zone)) <= set(meanings):
        return zone
    return _choose_offset(named["name"], meanings, when, zone)


def _zone_of_region(name: str, when: datetime, zone: tzinfo | None) -> tzinfo:
    try:
        region = ZoneInfo(name)
    except (ValueError, OSError, ZoneInfoNotFoundError):
        # The region is unknown. Without `zone`, the empty list makes `_choose_offset` raise the error that says so.
        return zone or _choose_offset(name, [], when, None)
    if zone is None or _offsets(when, zone) == _offsets(when, region):
        return region
    # The two zones differ. This raises the error for that, unless they share an offset during a clock change.
    return _choose_offset(name, [_offsets(when, region)[0]], when, zone)


def _zone_of_cell(named: re.Match[str], when: datetime, zone: tzinfo | None) -> tzinfo:
    name = (named["name"] or "").upper()
    if not name or name in UNIVERSAL:
        return timezone(offset_of(named))
    if name in {"AM", "PM"}:
        raise ValueError(
            f"has {name}, which is not in the time format: use %I and %p, as in '%m/%d/%Y %I:%M:%S %p'"
        )
    if zone is not None:
        # The user's zone may know the abbreviation. In a repeated hour, CEST or CET then tells which occurrence is
        # meant.
        folds = (when.replace(tzinfo=zone, fold=fold) for fold in (0, 1))
        if offsets := {local.utcoffset() or timedelta() for local in folds if local.tzname() == name}:
            return timezone(offsets.pop()) if len(offsets) == 1 else zone
    return _choose_offset(name, [timedelta(hours=hours) for hours in ZONE_HOURS.get(name, ())], when, zone)


def _choose_offset(name: str, meanings: list[timedelta], when: datetime, zone: tzinfo | None) -> tzinfo:
    """Return the UTC offset that the zone abbreviation `name` stands for, chosen from `meanings`.

    If `zone` is given, the offset must be valid in that zone at `when`. Raises ValueError unless exactly one offset
    fits.
    """
    if zone is not None and meanings:
        meanings = [offset for offset in meanings if offset in _offsets(when, zone)]
        if not meanings:
            raise ValueError(
                f"is in {name}, which contradicts --time-zone {zone} on that day: correct the option or leave it out"
            )
    if len(meanings) != 1:
        raise ValueError(
            f"is in time zone {name}, which is ambiguous or unknown: "
            "give the full zone name, as in --time-zone America/Chicago"
        )
    return timezone(meanings[0])


def _offsets(when: datetime, zone: tzinfo) -> tuple[timedelta, timedelta]:
    """Return the two possible UTC offsets of the local time `when` in `zone`.

    They are equal, except in an hour that a clock change repeats or skips.
    """
    return zone.utcoffset(when) or _NO_OFFSET, zone.utcoffset(when.replace(fold=1)) or _NO_OFFSET
