"""Decides which stores may send under a prefix, and keeps account of what each has failed to deliver.

A *sender* is one output in one history of a site's store. The *registry* lists the senders, and changes rarely. Each
sender also has a `Record`, which changes with every batch.

For example, the store behind `k1/` is restored, and connects with another history. That is a new sender, so the former
one becomes `replaced`, and its record says after which time events may be missing. If the former one sends again, it
was not replaced, but copied.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import blake2b
from itertools import count
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from shoal.errors import InvalidRequest
from shoal.model.sites.reports import SITE, Report, Tally

MAX_SENDERS: Final = 2_000
_NAME_DIGITS: Final = 8


class Sender(msgspec.Struct, frozen=True, omit_defaults=True):
    """An entry of the registry. An output that sends no reports has only a `token`, and its `prefix` is None."""

    slot: int
    """The number of the document that has the sender's record."""
    token: str
    """The name of its token, or else the token's id."""
    prefix: str | None = None
    origin: str = ""
    history: str = ""
    output: str = ""
    merges: bool = False
    state: Literal["sending", "refused", "replaced"] = "sending"
    shares_with: Literal["copy", "other"] | None = None
    """Set if a copy of its store, or an unrelated store, uses the prefix too, although nobody has asked for that."""
    missing_after_us: int | None = None
    """What the site has said about a former store that the registry does not know."""
    restored_from: str | None = None
    """The name of another site, if the sender is refused because it was restored from that site's backup."""

    @property
    def name(self) -> str:
        """The name of the site, which several senders may have."""
        names = (self.prefix, self.token, self.origin[:_NAME_DIGITS])
        # A URL's path cannot hold the names . and ..
        return next((each for each in names if each and each not in {".", ".."}), "unnamed")


class Faults(msgspec.Struct, frozen=True, array_like=True):
    """What has gone wrong since an operator last dismissed it. `splits` counts the appends that arrived in parts."""

    parked: int = 0
    lost: int = 0
    gaps: int = 0
    splits: int = 0


class Record(msgspec.Struct, frozen=True, omit_defaults=True):
    """The latest report of the sender with this `key`. `sent_us` is when events last arrived, by the centre's clock.

    `noted_in` is the centre's history id at that report. If it has changed, the site has yet to notice a restore.
    """

    key: str
    noted_in: str = ""
    sent_us: int | None = None
    output_id: str = ""
    run: str = ""
    tally: Tally | None = None
    faults: Faults = Faults()


Registry = Mapping[str, Sender]


def key_of(report: Report | None, token: str) -> str:
    """Return the sender's key in the registry."""
    parts = [token] if report is None else [report.prefix, report.history, report.branch, report.output]
    return blake2b(msgspec.json.encode(parts), digest_size=8).hexdigest()


def with_unknown(registry: Registry, token: str) -> Registry:
    """Add an output that sends no reports. A full registry leaves it out, because such an output cannot be told why."""
    if (key := key_of(None, token)) in registry or len(registry) >= MAX_SENDERS:
        return registry
    return {**registry, key: Sender(_free_slot(registry), token)}


def with_sender(registry: Registry, report: Report, token: str, *, has_receipt: bool) -> Registry:
    """Return the registry after a request. The sender's `state` says whether it is refused. Raises InvalidRequest.

    `has_receipt` shows that the output has sent here under its present prefix, although the registry may not know that.
    """
    key = key_of(report, token)
    known = registry.get(key)
    if known is not None and known.state != "refused":
        has_copy = known.state == "replaced" and any(
            each.origin == known.origin for each in _neighbours(registry, key, report).values()
        )
        shares_with = "copy" if has_copy else known.shares_with
        updated = replace(known, state="sending", token=token, merges=report.merges, shares_with=shares_with)
        return {**registry, key: updated}
    # The sender itself may be listed as refused, also under a former prefix, or by its token from before an upgrade.
    others = {
        each_key: each
        for each_key, each in registry.items()
        if each_key != key_of(None, token)
        and (each.state, each.history, each.output) != ("refused", report.history, report.output)
    }
    if len(others) >= MAX_SENDERS:
        raise InvalidRequest(
            f"it lists {MAX_SENDERS:,} sites, which is the limit: run `shoal site forget` there for retired ones",
            pointer=SITE,
        )
    slot = _free_slot(others) if known is None else known.slot
    new = Sender(slot, token, report.prefix, report.origin, report.history, report.output, report.merges)
    if not (report.merges or has_receipt) and (original := _original_of(others, report)):
        return {**others, key: replace(new, state="refused", restored_from=original.name)}
    neighbours = _neighbours(others, key, report)
    is_stranger = bool(neighbours) and all(each.origin != report.origin for each in neighbours.values())
    if is_stranger and not report.merges:
        if not (has_receipt or report.continues):
            return {**others, key: replace(new, state="refused")}
        if not all(each.merges for each in neighbours.values()):
            new = replace(new, shares_with="other")
    replaced = {
        each_key: replace(each, state="replaced")
        for each_key, each in neighbours.items()
        # Another output of the same history is no former store, and each output has its own `branch`.
        if (each.origin == report.origin and (each.history != report.history or each.output == report.output))
        or (is_stranger and report.merges)
    }
    if not replaced:
        new = replace(new, missing_after_us=report.missing_after_us)
    return {**others, **replaced, key: new}


def _original_of(registry: Registry, report: Report) -> Sender | None:
    """Return the site from whose backup the sender was restored, if the sender first appears under another prefix.

    The backup's events belong to that site, and would be stored a second time under the new prefix.
    """
    related = [each for each in registry.values() if each.origin == report.origin and each.state != "refused"]
    is_known = any(each.prefix == report.prefix or each.history == report.history for each in related)
    return related[0] if related and not is_known else None


def _neighbours(registry: Registry, key: str, report: Report) -> dict[str, Sender]:
    """Return the others that send under the same prefix."""
    return {
        each_key: each
        for each_key, each in registry.items()
        if each.prefix == report.prefix and each.state == "sending" and each_key != key
    }


def _free_slot(registry: Registry) -> int:
    taken = {each.slot for each in registry.values()}
    return next(slot for slot in count() if slot not in taken)


def with_tally(record: Record, report: Report, tally: Tally, former: Record | None) -> Record:
    """Return the record after a request. `former` is that of an earlier history, whose losses the site still counts."""
    last = record if record.tally is not None or former is None else former
    before = last.tally if last.tally is not None and last.output_id == report.output_id else Tally("")
    faults = record.faults
    is_split = tally.is_partial and not (before.is_partial and before.epoch_us == tally.epoch_us)
    # The parked events of a former history are still parked, and so are reported for the new one.
    newly_parked = max(0, tally.parked - (before.parked if last is record else 0))
    faults = Faults(
        min(tally.parked, faults.parked + newly_parked),
        faults.lost + max(0, tally.lost - before.lost),
        faults.gaps + max(0, tally.gaps - before.gaps),
        faults.splits + is_split,
    )
    return replace(record, output_id=report.output_id, run=report.run, tally=tally, faults=faults)


def without_findings(registry: Registry, name: str) -> Registry:
    """Return the registry after an operator has dismissed the findings of a site."""
    return {
        key: replace(each, shares_with=None, missing_after_us=None) if each.name == name else each
        for key, each in registry.items()
        if each.name != name or each.state == "sending"
    }
