"""Damages a past, salvages it, and checks the result against the truth.

Most rules hold for any damage. Those about exact placeholders and completeness hold for up to `FEW_PLACES`. Beyond
that, `Outcome` only measures how much was saved.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from io import BytesIO
from pathlib import Path
from random import Random

from msgspec.structs import astuple

from shoal.base.oldest_release import OLDEST_RUNNING
from shoal.errors import StreamTombstoned
from shoal.model.lost import LOST_STREAM, LOST_TYPE
from shoal.model.rows import CLOCK_US
from shoal.node.node import Dependencies
from shoal.salvage.report import Report, StoreReport, Versions
from shoal.salvage.run import salvage
from shoal.security.tokens import TokenFile
from shoal.storage.verify import verify
from shoal.store.transfer.export_file import Reader
from shoal.testing.clock import START_US, FakeClock
from shoal.types import ANY_VERSION, Event, NewEvent
from tests.support.damage.contents import Contents, contents_of
from tests.support.damage.harm import Harm, harm
from tests.support.damage.oracle import Hits, Oracle
from tests.support.damage.past import Life, Past, config_of, image_of, write_image
from tests.support.fixtures.nodes import inline, opened

FEW_PLACES = 2
_LATER_US = START_US + 30 * 86_400 * 10**6
_EVENT_TREES = {"event", "event_by_stream", "event_by_id", "event_by_type"}
_WITHHELD = "so their events are left out: "
_UNCHECKED_NAMES = "so damage may have changed them: "


@dataclass
class Case:
    """Damage to a past. The salvage gets the first `backups` of the past's backups."""

    past: Past
    harm: Harm
    hits: Hits
    backups: int

    @property
    def is_light(self) -> bool:
        """Whether so few places are damaged that the result must be exact and complete."""
        return len(self.harm.done) <= FEW_PLACES

    @property
    def backup_index(self) -> int:
        """The last log entry that the backups have."""
        return self.past.backups[self.backups - 1][1] if self.backups else 0

    def __str__(self) -> str:
        return f"{'killed' if self.past.killed else 'stopped'}, {self.backups} backups, {'; '.join(self.harm.done)}"


@dataclass
class Outcome:
    """The broken promises, the number of events with an intact copy, and how many of those are stored or exported."""

    faults: list[str]
    readable: int = 0
    stored: int = 0
    exported: int = 0


def draw(past: Past, oracle: Oracle, seed: int) -> Case:
    """Return the damage that `seed` determines."""
    random = Random(seed)
    done = harm(random, past.files, past.earlier, oracle.groups)
    return Case(past, done, oracle.hits(done.files), random.choice((0, 0, 0, 1, 2)))


def outcome_of(case: Case, home: Path) -> Outcome:
    """Salvage the damaged files below `home`, and judge the result."""
    damaged, target = home / "damaged", home / "new"
    write_image(case.harm.files, damaged)
    backups = [backup for backup, _ in case.past.backups[: case.backups]]
    dependencies = Dependencies(clock=FakeClock(_LATER_US), workers=inline)
    report = salvage(
        config_of(damaged), config_of(target), backups, dependencies, lambda *_: None, opener=case.harm.open
    )
    faults = [] if image_of(damaged) == case.harm.files else ["the damaged directory was changed"]
    faults += [f"verify refuses the result: {problem}" for problem in verify(target).problems]
    faults += _token_faults(case, report, TokenFile(target))
    outcome = Outcome(faults)
    asyncio.run(_judge_node(case, report, target, dependencies, outcome))
    return outcome


async def _judge_node(
    case: Case, report: Report, target: Path, dependencies: Dependencies, outcome: Outcome
) -> None:
    past, faults = case.past, outcome.faults
    async with opened(config_of(target), dependencies) as node:
        stores = await contents_of(node)
        if stores.keys() != {each.name for each in report.stores} or past.stores.keys() - stores.keys():
            faults.append(
                f"the stores are {list(stores)}, and the report has {[s.name for s in report.stores]}"
            )
            return
        for listed in report.stores:
            if listed.name in past.stores:
                judge = _StoreJudge(case, report, listed, stores[listed.name], exported_by(listed, target))
                faults += [f"{listed.name}: {fault}" for fault in judge.faults()]
                judge.measure(outcome)
            # In an outdated catalogue, a dropped store looks like one that has lost its file.
            elif listed.events or listed.complete or not case.hits.catalog.rows:
                faults.append(f"the store {listed.name} was dropped, and is now revived")
        if report.identity_kept and node.consensus.own.node_id != past.node_id:
            faults.append("the node has another identity than the report says")
        if report.tokens != "dropped" and case.hits.catalog.safe_index == past.last_index:
            shared = {token.id for token in node.shared_tokens.tokens}
            if shared & {token.id for token in past.revoked_tokens}:
                faults.append("the catalogue has a revoked token")
        main, before = node.store("main"), stores["main"]
        if (level := node.feature_level.status().confirmed) != max(report.level, OLDEST_RUNNING):
            faults.append(f"the feature level is {level}, but the report says {report.level}")
        try:
            await main.streams.append("hard", ANY_VERSION, [NewEvent("e", 1)])
            if "hard" not in case.hits.stores["main"].streams:
                faults.append("a stream that was deleted forever accepts an append")
        except StreamTombstoned:
            pass
        await main.streams.append("afterwards", ANY_VERSION, [NewEvent("e", 1)])
        if (await main.streams.read("afterwards"))[0].position <= before.head:
            faults.append("a new event reuses a position")


def exported_by(listed: StoreReport, target: Path) -> list[Event]:
    """Return the events in the export that the report names."""
    return list(Reader(BytesIO((target / listed.export).read_bytes()))) if listed.export else []


def _token_faults(case: Case, report: Report, file: TokenFile) -> Iterator[str]:
    past, tokens = case.past, set(file.tokens())
    if not file.requires_token():
        yield "the new node lets everybody in"
    if {token.sha256 for token in tokens} & {token.sha256 for token in past.revoked_tokens}:
        yield "a revoked token is valid again"
    intact = all(
        case.harm.files[name] == past.files[name] for name in past.files if name.startswith("tokens")
    )
    if report.tokens == "dropped":
        if tokens:
            yield "the report says that the tokens were dropped, but some are left"
        if intact and not case.hits.catalog.rows and not _hit_files(case, "catalog", "journal"):
            yield "the tokens were dropped although nothing that holds them was hit"
    # The file has no checksum, so a changed character shows only if the catalogue has a copy.
    elif tokens != set(past.valid_tokens) and (intact or (past.shares_tokens and not case.hits.catalog.rows)):
        yield f"the tokens have changed, but the report says {report.tokens!r}"


def _hit_files(case: Case, *parts: str) -> bool:
    changed = (name for name, content in case.past.files.items() if case.harm.files[name] != content)
    return any(part in name for name in changed for part in parts)


def _versions(ranges: Iterable[Versions]) -> set[tuple[str, int]]:
    return {(each.stream, version) for each in ranges for version in range(each.first, each.last + 1)}


def _key(event: Event) -> tuple[str, int]:
    return event.stream_id, event.version


class _StoreJudge:
    """Compares one salvaged store with its past and with the report."""

    def __init__(
        self, case: Case, report: Report, listed: StoreReport, now: Contents, exported: list[Event]
    ) -> None:
        self.exported = {(key, each.data_raw) for each in exported for key in (each.id_raw, each.position)}
        self.case, self.report, self.listed, self.now = case, report, listed, now
        self.truth, self.lives = case.past.stores[listed.name], case.past.lives[listed.name]
        self.hits = case.hits.stores[listed.name]
        self.safe_index = max(self.hits.safe_index, case.backup_index)
        self.lost, self.unverified = _versions(listed.lost), _versions(listed.unverified)
        self.estimated = _versions(listed.estimated)
        self.positions = {at for each in listed.lost_positions for at in range(each.first, each.last + 1)}
        self.in_doubt = bool(listed.unknown or report.unknown)
        self.end_is_lost = self.safe_index < case.past.last_index
        self.stale = any(listed.name in name for name in case.harm.stale)
        unindexed = self.hits.positions if self.hits.trees >= {"event_by_stream", "event_by_id"} else set()
        deletions = {row[0] for row in self.hits.rows.get("deletion", ())}
        # A permanent delete leaves no row in `deletion`, so the stream's row is its only record.
        unrecorded = {
            name
            for number, name, _, _, tombstoned, *_ in self.hits.rows.get("stream", ())
            if tombstoned or number in deletions
        }
        self.placeless = {
            _key(life.event)
            for position, life in self.lives.items()
            if life.born > self.safe_index
            or (position in unindexed and life.born > case.backup_index)
            or (
                life.event.stream_id in unrecorded
                and case.backup_index < (life.died or 0) <= self.hits.applied_index
            )
        }
        """The events whose position can only be estimated.

        Damage has hit their entry, or their row and indexes, or all records of their removal.
        """
        by_id = {(life.event.stream_id, life.event.id_raw): life for life in self.lives.values()}
        # An unverified event may have another position or another id, but hardly both.
        self.originals = {
            position: by_id.get((event.stream_id, event.id_raw), self.lives.get(position))
            for position, event in now.events.items()
            if not event.lost
        }
        self.survivors = {life.event.position for life in self.originals.values() if life}
        self.present = {_key(event) for event in now.events.values()}

    def measure(self, outcome: Outcome) -> None:
        """Add this store's events to the numbers in `outcome`."""
        for life in map(self.lives.__getitem__, self.truth.events):
            if self._has_intact_row(life) or life.born in self.case.hits.intact_entries:
                outcome.readable += 1
                is_stored = life.event.position in self.survivors
                outcome.stored += is_stored
                outcome.exported += not is_stored and self._is_exported(life)

    def faults(self) -> Iterator[str]:
        """Yield one description for each kind of fault, with its first positions."""
        found: list[tuple[str, int]] = []
        for position, event in self.now.events.items():
            if event.lost:
                found += [(fault, position) for fault in self._placeholder_faults(event)]
            else:
                found += [(fault, position) for fault in self._event_faults(event, self.originals[position])]
        for position in self.truth.events.keys() - self.survivors:
            found += [(fault, position) for fault in self._loss_faults(self.lives[position])]
            if self.case.is_light:
                found += [(fault, position) for fault in self._needless_loss_faults(self.lives[position])]
        for kind in dict(found):
            positions = sorted(position for fault, position in found if fault == kind)
            yield f"{kind}: {len(positions)} from {positions[:5]}"
        yield from self._report_faults()
        yield from self._other_faults()

    def _is_hit(self, life: Life) -> bool:
        event, hits = life.event, self.hits
        named = event.stream_id in hits.streams or event.event_type in hits.types
        return named or event.position in hits.positions or life.born > hits.safe_index

    def _may_hide_a_delete(self) -> bool:
        """Whether the tables that could rule out a delete were hit, besides that of the streams."""
        trees = self.hits.trees
        return bool(trees & {"reclaim", "stream_size"}) or len(trees & _EVENT_TREES) > 2

    def _indexes_deny(self, life: Life) -> bool:
        """Whether replaced pages of two trees look like a delete, and the report names the stream."""
        all_hit = self.stale and len(self.hits.trees & _EVENT_TREES) > 1
        return all_hit and self._is_named(life.event, _WITHHELD) and _key(life.event) in self.lost

    def _is_named(self, event: Event, sentence: str) -> bool:
        lists = (each.partition(sentence)[2].removesuffix(".") for each in self.listed.unknown)
        return any(event.stream_id in each.split(", ") or each.endswith(" more") for each in lists)

    def _is_misnamed(self, event: Event, original: Event) -> bool:
        """Whether both copies of the stream's name were hit, and the report doubts the one that is left."""
        both_hit = original.stream_id in self.hits.streams and "sqlite_autoindex_stream_1" in self.hits.trees
        invented = all(each.event.stream_id != event.stream_id for each in self.lives.values())
        return (
            both_hit
            and invented
            and event.version == original.version
            and self._is_named(event, _UNCHECKED_NAMES)
        )

    def _may_be_withheld(self, life: Life) -> bool:
        # An outdated page casts doubt on all its streams.
        outdated = self.stale and self.hits.streams and self.in_doubt and self._may_hide_a_delete()
        return bool(outdated or self._indexes_deny(life))

    def _may_be_lost(self, life: Life) -> bool:
        if life.born > self.case.backup_index:
            return self._is_hit(life)
        # An older backup cannot tell whether a stream whose own row is gone was deleted since.
        return life.event.stream_id in self.hits.streams and self._backup_may_be_older()

    def _backup_may_be_older(self) -> bool:
        """Whether the backup is older than the store, or all three records of the log's last entry were hit."""
        case = self.case
        last_segment = max(name for name in case.past.files if name.endswith(".seg"))
        return case.backup_index < case.past.last_index or (
            "meta" in self.hits.rows and "meta" in case.hits.catalog.rows and _hit_files(case, last_segment)
        )

    def _has_intact_row(self, life: Life) -> bool:
        in_file = life.born <= self.hits.applied_index and life.event.position not in self.hits.positions
        return in_file or life.born <= self.case.backup_index

    def _is_exported(self, life: Life) -> bool:
        event = life.event
        return any((key, event.data_raw) in self.exported for key in (event.position, event.id_raw))

    @cached_property
    def _proven_ends(self) -> dict[str, int]:
        """The last version of each stream that was acknowledged to an intact append with an expected version."""
        proofs = (life for life in self.lives.values() if life.expected >= 0)
        return dict(_key(life.event) for life in proofs if life.born in self.case.hits.intact_entries)

    @cached_property
    def _looking_whole(self) -> set[str]:
        """The streams that have events and no placeholder, and about whose versions the report has no doubt."""
        named = {*self.listed.moved, *self.listed.open_ended}
        return {name for name, _ in self.present} - {name for name, _ in self.lost} - named

    def _loss_faults(self, life: Life) -> Iterator[str]:
        stream_id, version = key = _key(life.event)
        if self.report.complete and not self.case.hits.end_is_invisible:
            yield "lost, but the exit code is 0"
        if version <= self._proven_ends.get(stream_id, -1) and key not in self.present:
            yield "an append proves its version, which has no placeholder"
        # An entry that is lost, or a page that is replaced by a valid one, can take away every sign of the event.
        if stream_id in self._looking_whole and life.born <= self.safe_index and not self.stale:
            yield "lost, but its stream looks whole, and the report does not name it"

    def _needless_loss_faults(self, life: Life) -> Iterator[str]:
        if not (self._may_be_lost(life) or self._may_be_withheld(life)):
            yield "lost, although " + (
                "a backup has it" if life.born <= self.case.backup_index else "not hit"
            )
        position, key = life.event.position, _key(life.event)
        if self._has_intact_row(life) and not self._is_exported(life):
            yield "readable, but neither in the store nor in the export"
        there = self.now.events.get(position)
        if (there is not None and there.lost) or (key in self.estimated and key in self.placeless):
            return
        # Without its entry or the record of the last position, nothing may show that an event ever existed.
        traceless = life.born > self.safe_index or "meta" in self.hits.rows
        if position <= self.now.head and not traceless:
            yield "missing without a placeholder"
        elif not (self.in_doubt and self.report.new_history) and not self.case.hits.end_is_invisible:
            yield "missing without a word, or without a new history"

    def _placeholder_faults(self, event: Event) -> Iterator[str]:
        life = self.lives.get(event.position)
        if event.event_type != LOST_TYPE or self.report.level < 4:
            yield "a placeholder has the wrong type or feature level"
        if event.stream_id == LOST_STREAM:
            if life is not None and life.died is not None and not self.hits.rows and not self.end_is_lost:
                yield "a deleted event has a placeholder, although no row was hit"
        elif _key(event) in self.estimated:
            is_misplaced = life is None or _key(life.event) != _key(event)
            if is_misplaced and _key(event) not in self.placeless and self.case.is_light:
                yield "a placeholder's position is a wrong guess, although its records were not hit"
            if not self.in_doubt:
                yield "a placeholder's position is a guess, and the report has no doubt"
        elif life is None or not (_key(life.event) == _key(event) or self._is_misnamed(event, life.event)):
            yield "a placeholder has the wrong stream or version for its position"
        elif (
            life.died is not None
            and life.died <= self.safe_index
            and event.stream_id not in self.hits.streams
        ):
            yield "a deleted event has a placeholder in its stream"

    def _event_faults(self, event: Event, life: Life | None) -> Iterator[str]:
        unverified = _key(event) in self.unverified
        if not unverified and (life is None or not self._is_unchanged(event, life)):
            yield "altered, and not listed as unverified"
            return
        if life is None:
            return
        # If heavy damage has also hit the meta table, nothing may show which appends the file had. Those are stored
        # again, which pushes later versions up. That reuses no version, and the stream must be named.
        may_rise = not self.case.is_light and "meta" in self.hits.rows and event.version > life.event.version
        if event.version != life.event.version and life.expected >= 0 and not may_rise:
            yield "has another version than its append expected"
        elif event.version != life.event.version and event.stream_id not in self.listed.moved:
            yield "has another version, and the report does not name its stream"
        if life.died is not None and life.died <= self.safe_index:
            yield "deleted or removed, and now revived"
        elif life.died is not None and not self.in_doubt and not self.case.hits.end_is_invisible:
            yield "its deletion was in the lost end of the log, and the report has no doubt"
        if life.born > self.hits.applied_index and life.event.position not in self.hits.positions:
            yield from self._replay_faults(event, life.event)
        if unverified and self.case.is_light and not self._may_be_unverified(life):
            yield "listed as unverified, although neither it nor the event before it was hit"

    def _replay_faults(self, event: Event, original: Event) -> Iterator[str]:
        """The journal has no positions, so they move after a lost entry. Nothing else may change."""
        if event.position != original.position and not (self.report.new_history and self.in_doubt):
            yield "moved to another position, without a word or without a new history"
        if (event.event_type, event.data, event.tags) != (original.event_type, original.data, original.tags):
            yield "changed in the replay"

    def _is_unchanged(self, event: Event, life: Life) -> bool:
        """Times are corrected when they are read, so they may change where the corrections were hit."""
        truth = self.truth.events.get(life.event.position)
        if truth is None or ("meta" in self.hits.rows and not self.listed.complete):
            return astuple(event)[:CLOCK_US] == astuple(life.event)[:CLOCK_US]
        return event == truth

    def _may_be_unverified(self, life: Life) -> bool:
        # An entry has no versions or positions, so its events depend on the state that the file was in.
        rows = self.hits.rows
        if "meta" in rows or ("stream" in rows and life.born > self.hits.applied_index):
            return True
        stream_id, version = _key(life.event)
        before = next(
            (each for each in self.lives.values() if _key(each.event) == (stream_id, version - 1)), None
        )
        if before is None or (before.died is not None and before.died <= self.hits.applied_index):
            return self._is_hit(life) or bool(version and ("deletion" in self.hits.rows or self.stale))
        return self._is_hit(life) or self._is_hit(before)

    def _report_faults(self) -> Iterator[str]:
        events, report = self.now.events.values(), self.report
        if {_key(each) for each in events if each.lost and each.stream_id != LOST_STREAM} != self.lost:
            yield "the report lists other versions than those that have placeholders"
        if {
            each.position for each in events if each.lost and each.stream_id == LOST_STREAM
        } != self.positions:
            yield "the report lists other positions than those that have placeholders in $lost"
        if self.listed.events != sum(not (each.lost or each.stream_id.startswith("$")) for each in events):
            yield f"the report counts {self.listed.events} events, but {len(events)} can be read"
        if report.new_history == (self.now.history == self.truth.history):
            yield f"the report says new_history={report.new_history}, which is wrong"
        if self.now.head < self.truth.head and not report.new_history and not self.case.hits.end_is_invisible:
            yield "positions will be used again, but the history is the same"
        # A salvage must not pass by naming every stream.
        touched = self.hits.streams or "meta" in self.hits.rows or self.hits.positions or self.end_is_lost
        if self.listed.moved and not (touched or self.stale or _hit_files(self.case, "journal")):
            yield "the report says that versions may have moved, although no row or entry was hit"
        if not _hit_files(self.case, "journal") and not report.identity_kept:
            yield "the node has lost its identity, although the journal is intact"
        if not _hit_files(self.case, "journal", self.listed.name) and not self.listed.complete:
            yield "the report has doubts about a store whose files are intact"

    def _other_faults(self) -> Iterator[str]:
        """Check snapshots, subscriptions and so on. They have no chain, so an outdated one may go unnoticed."""
        ever, name = self.case.past.ever, self.listed.name
        for key in self.truth.others.keys() | self.now.others.keys():
            was, now = self.truth.others.get(key), self.now.others.get(key)
            if was == now:
                continue
            stream_is_hit = key[0] in ("snapshot", "parked") and bool(
                self.hits.streams or self.hits.positions
            )
            hit = key[0] in self.hits.rows or (key[0] == "parked" and "subscription" in self.hits.rows)
            # A backup leaves out the secrets of an alarm, which are the metadata of its snapshot.
            known = [each[:5] if key[0] == "snapshot" else each for each in ever.get((name, *key), ())]
            if now is not None and (now[:5] if key[0] == "snapshot" else now) not in known:
                yield f"{key} was altered"
            elif was is None and key[0] == "snapshot" and not (self.stale or self.end_is_lost):
                yield f"{key} was deleted, and is now revived"
            elif self.case.is_light and not (
                hit or self.stale or self.end_is_lost or (stream_is_hit and now is None)
            ):
                yield f"{key} is {'outdated or revived' if now else 'lost'}, although it was not hit"
            elif self.report.complete and not (
                self.stale or self.case.hits.end_is_invisible or (was and now)
            ):
                yield f"{key} is {'revived' if now else 'lost'}, but the report says that nothing was lost"
