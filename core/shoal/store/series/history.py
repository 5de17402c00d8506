"""Reads the series of one sensor, whose history may lie in several streams and may have readings taken out.

A stream can *continue* an earlier one, as when a sensor was replaced. Each such stream is a *source* (`HistoryPart`),
and counts only until the first reading of a newer source. For example, if the old stream has readings from January to
June and the new one begins in May, the history takes January to April from the old one. A source's `rules` say which
of its readings have failed or were taken out.

`History.of` finds these spans of time. `series` then reads each source with the same intervals, and joins the results.
`before` and `after` read what lies just outside the range, which increases and time means depend on. Those two measures
are computed from a series' *runs*, which keep only the readings that they need, called *marks*.

A series is `sampled` if it was estimated from only some of its events. A query's `outline()` is the same query with one
point and neither measure, which is the cheapest way to learn when its readings begin and end.
"""

# An *increase* is how much a counter, such as an energy meter, has grown in an interval. A *time mean* weights each
# value by how long it held. A query's `every` asks for intervals of the calendar, such as days, instead of a number of
# `points`. `query.span(default)` is the query's range, with any open end taken from `default`.

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from functools import reduce
from itertools import chain
from typing import Final, NamedTuple

from shoal.model.series.judgement import FieldRules
from shoal.model.series.measures import may_begin_asleep
from shoal.model.series.outages import LOOK_US, Pause, Pauses, allowed_us, is_suspect
from shoal.model.series.quantities import is_bare, quantity_named
from shoal.model.series.runs import HOLD_US, SHORT_READINGS
from shoal.model.series.series import FieldPath, Series, SeriesQuery
from shoal.model.time.timestamps import ALWAYS, EARLIEST_US, LATEST_US, Span

NOTHING: Final = Series({}, 1, sampled=False)
_NO_PAUSE: Final = Span(EARLIEST_US, EARLIEST_US)
"""The `ends` of a query whose last pause is of no interest."""
_LOOK_US: Final = (60 * 10**6, 3_600 * 10**6, 3 * 86_400 * 10**6, 200 * 86_400 * 10**6, 2**62)
"""The successively longer periods in which to look for the values next to a range. Short ones read fewer events."""

Step = Callable[[SeriesQuery], Awaitable[Series]]
"""Reads one step of a series. If more remains, the result's `rest_us` says where the next step begins."""


class HistoryPart(NamedTuple):
    """The events from which a history takes its readings during `span`."""

    event_type: str | None
    stream_id: str | None
    rules: FieldRules
    span: Span = ALWAYS

    def part_of(self, query: SeriesQuery) -> SeriesQuery:
        """Return the query for these events."""
        # Only the end needs a limit, because the span begins no later than the source's first reading.
        if self.span.until_us < query.span(ALWAYS).until_us:
            query = query._replace(until_us=self.span.until_us)
        return query._replace(
            event_type=self.event_type,
            stream_id=self.stream_id,
            fields=query.fields._replace(codes=self._codes(query.fields.value)),
            sieve=self.rules.sieve,
            pace_us=self.rules.pace_us,
        )

    def _codes(self, path: FieldPath) -> tuple[float, ...] | None:
        """Return None if the rules leave the field's codes as they are, so that the same summaries serve."""
        if not (self.rules.declared or self.rules.has_valid):
            return None
        named = quantity_named(self.stream_id or "", "", path)
        codes = self.rules.quantity(self.stream_id or "", "", path).codes
        # The event type may name the quantity of a bare value.
        return None if codes == named.codes and (named.is_known or not is_bare(path)) else codes


class History(NamedTuple):
    """The `sources` of a sensor's readings, oldest first. `sampled` says that their spans are only estimates."""

    step: Step
    sources: Sequence[HistoryPart]
    sampled: bool = False

    @classmethod
    async def of(cls, step: Step, query: SeriesQuery, newest_first: Sequence[HistoryPart]) -> History:
        """Build a history from its sources. Each source ends just before a newer one begins."""
        sources = []
        until_us = ALWAYS.until_us
        sampled = False
        # The oldest source needs no search, because no other source ends where it begins.
        for source in newest_first[:-1]:
            search = source._replace(span=Span(until_us=until_us)).part_of(query.outline())
            beginning = await _read(step, search._replace(since_us=None), only_start=True)
            sampled |= beginning.sampled
            # A source without readings gets an empty span, and so takes no time from the older ones.
            since_us = until_us + 1 if beginning.first_us is None else beginning.first_us
            sources.append(source._replace(span=Span(since_us, until_us)))
            until_us = since_us - 1
        return cls(
            step, [newest_first[-1]._replace(span=Span(until_us=until_us)), *reversed(sources)], sampled
        )

    async def series(self, query: SeriesQuery) -> Series:
        """Return the points of all sources in common intervals."""
        whole = await self._span(query) if len(self.sources) > 1 else None
        if whole is None:
            found = await _read(self.step, self.sources[-1].part_of(query))
        else:
            # Only now is the whole range known. Refuse it if it has too many intervals.
            if query.every is not None:
                query.every.check(whole)
            # The intervals divide `whole`, so they stay the same for a source that reads only a part of it.
            query = query._replace(whole=whole, **whole._asdict())
            parts = [await self._part(each, query) for each in self._reaching(query)]
            found = reduce(Series.then, parts)
        return found._replace(sampled=found.sampled or self.sampled)

    def _reaching(self, query: SeriesQuery) -> list[HistoryPart]:
        return [each for each in self.sources if each.span.until_us >= query.span(ALWAYS).since_us]

    async def _span(self, query: SeriesQuery) -> Span | None:
        """Return the query's range, with its open ends taken from the readings. None means that there are none."""
        times = [each for each in (query.since_us, query.until_us) if each is not None]
        for source in self._reaching(query) if len(times) < 2 else ():
            outline = await _read(self.step, source.part_of(query.outline()))
            # Readings that were taken out (`ignored`) belong to the range too, although no point shows them.
            if outline.ignored and outline.span:
                times += outline.span
            elif outline.first_us is not None:
                times += (outline.first_us, *(each.last.clock_us for each in outline.points.values()))
        return query.span(Span(min(times), max(times))) if len(times) >= 2 else None

    async def _part(self, source: HistoryPart, query: SeriesQuery) -> Series:
        found = await _read(self.step, source.part_of(query))
        # A blank is a reading such as null, which ends a value. Runs before the source's first real reading have only
        # blanks. Drop them, or they would end the value of the older source, which still counts then.
        runs = {at: run for at, run in found.runs.items() if run[-1].time_us >= source.span.since_us}
        if runs and found.first_us == source.span.since_us:
            first, *others = (mark for mark in runs[min(runs)] if mark.time_us >= source.span.since_us)
            # This source is another meter, so the step from the previous source's last reading is no increase.
            runs[min(runs)] = (first._replace(is_first=True), *others)
            found = found._replace(pauses=found.pauses._replace(first_us=found.first_us))
        return found._replace(runs=runs)

    async def before(self, query: SeriesQuery, *later: Series) -> Series:
        """Return the readings just before the query's range, as a series of one point.

        `later` has the series of the range and what follows it, which show how far back an increase must look.
        """
        if query.since_us is None or query.since_us == EARLIEST_US:
            return NOTHING
        # An increase needs several readings, which a time that is short for this sensor cannot have.
        too_short_us = min(_LOOK_US[0], SHORT_READINGS * _spacing_us(later[0])) if later else 0
        lengths = [each for each in _LOOK_US if each > too_short_us]
        if query.time_mean and not query.increase:
            # If the rule about outages needs the readings before the range anyway, those serve both purposes.
            if later[0].pauses.unjudged:
                return await self._lead(query, query.since_us)
            lengths = self._held_lengths(later[0])
        spans = [Span(max(EARLIEST_US, query.since_us - each), query.since_us - 1) for each in lengths]
        return await self._nearest(query._replace(ends=_NO_PAUSE), spans, later if query.increase else ())

    def _held_lengths(self, series: Series) -> list[int]:
        """Return growing times in which to look for a reading next to `series`, up to that for which a value holds."""
        spacing_us = _spacing_us(series)
        longest_us = max(HOLD_US, allowed_us(self.sources[-1].rules.pace_us or 0))
        return [*(each for each in _LOOK_US[:2] if each > spacing_us), longest_us]

    async def _lead(self, query: SeriesQuery, time_us: int) -> Series:
        """Return the readings up to the query's range that the rule about outages needs for a pause at `time_us`."""
        span = Span(max(EARLIEST_US, time_us - LOOK_US), query.span(ALWAYS).since_us - 1)
        return await self.series(
            query._replace(points=1, every=None, increase=False, looks_back=True, ends=None, **span._asdict())
        )

    async def pauses(
        self, query: SeriesQuery, series: Series, preceding: Series, ends: Span
    ) -> Pauses | None:
        """Judge the pauses that reach beyond the range of a series. None says that only a sample was to be had.

        `preceding` is the result of `before`, and the last pause ends within `ends`. More readings are read only if a
        pause is suspect.
        """
        pauses = series.pauses
        end_us = ends.since_us
        spans = [Span(end_us + 1, min(ends.until_us, end_us + each)) for each in self._held_lengths(series)]
        if end_us < ends.until_us and pauses.ended(spans[-1].until_us) != pauses.ended(end_us):
            following = await self._nearest(query._replace(increase=False, ends=_NO_PAUSE), spans)
            if following.sampled:
                return None
            end_us = max(end_us, following.pauses.first_us or spans[-1].until_us)
        if not (earlier := [*chain(*preceding.runs.values())]):
            return pauses.ended(end_us)
        # A range without readings has only the pause that began before it.
        first = Pause(earlier[-1].time_us, pauses.first_us or end_us, earlier[-1].value)
        if (pace_us := self.sources[-1].rules.pace_us) is not None:
            return Pauses(pace_us, last=None if math.isnan(first.value) else first).then(pauses).ended(end_us)
        lead = preceding
        if not (lead.pauses.hours and lead.span and lead.span.has(first.since_us - LOOK_US // 2)):
            pause_us = first.until_us - first.since_us
            # Other outages may have raised either spacing.
            spacing_us = min(filter(None, map(_spacing_us, (preceding, series))), default=0)
            is_first_suspect = abs(first.value) > 0 and is_suspect(pause_us, spacing_us)
            if not (is_first_suspect or pauses.ended(end_us).unjudged):
                return pauses.ended(end_us)
            lead = await self._lead(query, first.since_us)
        return None if lead.sampled else lead.pauses._replace(judged=()).then(pauses).ended(end_us)

    async def after(self, query: SeriesQuery, end_us: int) -> Series:
        """Return what follows a series that ends at `end_us`, and can end its last value or show it to be false."""
        # Without a requested end, a time mean needs to know whether a later blank ends the last value.
        if query.until_us is None and query.time_mean and query.every and end_us < LATEST_US:
            return await self._nearest(query, [Span(end_us + 1, min(LATEST_US, end_us + HOLD_US))])
        # Otherwise only an increase looks ahead, and only if the range has an end that readings can follow.
        if not query.increase or query.until_us is None or query.until_us >= LATEST_US:
            return NOTHING
        # Look ahead for an hour at first, and for 200 days at most.
        spans = [Span(query.until_us + 1, min(LATEST_US, query.until_us + each)) for each in _LOOK_US[1:-1]]
        return await self._nearest(query, spans)

    async def _nearest(
        self, query: SeriesQuery, spans: Sequence[Span], later: Sequence[Series] = ()
    ) -> Series:
        """Return the series of the first of the growing `spans` that has enough readings, or else of the last.

        A `sampled` result ends the search.
        """
        # An increase needs several readings, because the nearest ones may be false, as the 0 in 500, 0, 501 is.
        # Up to `SHORT_READINGS` in a row can be false, so this is room for two such groups, each with a true reading.
        needed = 2 * (SHORT_READINGS + 1) if query.increase else 1
        for span in dict.fromkeys(spans):
            # With `looks_back`, a roll-up counts even if it began before the span.
            found = await self.series(query._replace(points=1, every=None, looks_back=True, **span._asdict()))
            has_enough = sum(each.events for each in found.points.values()) >= needed
            # A counter may *sleep*: it reads 0 for a while, and then continues where it was. If `later` suggests that,
            # look further back for its value before the zeros, or its whole total would count as an increase.
            if found.sampled or (has_enough and not may_begin_asleep(found, later)):
                break
        return found


def _spacing_us(series: Series) -> float:
    """Return the mean time between the readings of a series, or 0 if it has too few to tell."""
    count = sum(each.events for each in series.points.values())
    if count <= SHORT_READINGS or series.first_us is None:
        return 0
    return (max(each.last.clock_us for each in series.points.values()) - series.first_us) / (count - 1)


async def _read(step: Step, query: SeriesQuery, *, only_start: bool = False) -> Series:
    """Read all steps of a series, or with `only_start` those up to its first point."""
    found = await step(query)
    while found.rest_us is not None and found.span is not None and not (only_start and found.points):
        rest = query._replace(
            since_us=found.rest_us, until_us=query.span(found.span).until_us, whole=found.span
        )
        found = found.then(await step(rest))
    return found
