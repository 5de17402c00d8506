"""Says what may be wrong with a centre's copy of each site."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from shoal.base.findings import Finding, Level, command, label
from shoal.base.text import counted, escape_controls
from shoal.model.sites.registry import Faults, Record, Sender
from shoal.model.sites.reports import Tally
from shoal.types import timestamp

Listed = tuple[Sender, Record]


def findings_of(store: str, history: str, listed: Sequence[Listed]) -> list[Finding]:
    """Return at most one finding of each kind for each site. `history` is the store's present history id."""
    sites: defaultdict[str, list[Listed]] = defaultdict(list)
    for sender, record in listed:
        sites[sender.name].append((sender, record))
    found = [finding for name in sorted(sites) for finding in _of_site(store, name, sites[name])]
    if waiting := unheard(history, listed):
        what = (
            f"{counted(len(waiting), 'site')} {'has' if len(waiting) == 1 else 'have'} not reported since "
            f"store {store} was restored, so the latest events may be missing"
        )
        remedy = (
            f"An idle site reports within five minutes. {command(store, 'site', 'list')} shows which have not"
        )
        found.append(
            Finding("sites-unheard", "info", what, remedy, data={"count": len(waiting)}).in_store(store)
        )
    return found


def unheard(history: str, listed: Iterable[Listed]) -> set[str]:
    """Return the names of the sites that have not reported since the store was restored."""
    return {
        sender.name
        for sender, record in listed
        if sender.state == "sending" and record.tally is not None and record.noted_in != history
    }


def _of_site(store: str, name: str, listed: Sequence[Listed]) -> Iterator[Finding]:
    shown = escape_controls(name)
    dismiss = command(store, "site", "dismiss", shown)

    def finding(kind: str, level: Level, what: str, remedy: str, **data: object) -> Finding:
        what = f"{label(store, 'site', shown)} {what}"
        return Finding(kind, level, what, remedy, name, {"site": name, **data}).in_store(store)

    senders = [sender for sender, _ in listed]
    total = _sum(record.faults for _, record in listed)
    if total.lost or total.gaps:
        what = (
            f"has lost {'at least ' * bool(total.gaps)}{counted(total.lost, 'event')} that this store lacks"
            if total.lost
            else "has removed events that this store may lack"
        )
        remedy = f"Its totals here may be wrong. The site's archives or backups may have the events. Then run {dismiss}"
        yield finding("site-lost-events", "warning", what, remedy, count=total.lost)
    if parked := total.parked:
        what = f"has parked {counted(parked, 'event')} that this store lacks, so their appends may be incomplete here"
        remedy = f"At the site, `shoal output parked` says why, and what to do. To accept their absence, run {dismiss}"
        yield finding("site-parked", "warning", what, remedy, count=parked)
    ends = [(record.tally or Tally("")).epoch_us for sender, record in listed if sender.state == "replaced"]
    ends += [each.missing_after_us for each in senders if each.missing_after_us is not None]
    if ends:
        time = timestamp(min(ends)) if min(ends) else None
        what = (
            f"was restored or replaced, so its events{f' after {time}' if time else ''} may be missing here"
        )
        remedy = f"The site may also lack events that this store has: see `shoal manual operate/sites`. Run {dismiss}"
        yield finding("site-replaced", "warning", what, remedy, after=time)
    if original := next((each.restored_from for each in senders if each.restored_from), None):
        what = f"sends from a store that is refused, because it was restored from a backup of {original!r}"
        remedy = (
            "Start that site empty, or give its output --merge if the backup's events may be stored twice. "
            f"If the output is gone, run {dismiss}"
        )
        yield finding("site-refused", "warning", what, remedy)
    elif any(each.state == "refused" for each in senders):
        what = "sends from a store that is refused, because the prefix belongs to another store"
        remedy = (
            "Give that output its own --prefix, or --merge if its store replaces the other. "
            f"If the output is gone, run {dismiss}"
        )
        yield finding("site-refused", "warning", what, remedy)
    if sharing := {each.shares_with for each in senders} - {None}:
        is_copy = "copy" in sharing
        what = (
            f"sends from {'copies of one store' if is_copy else 'several stores'}, whose streams merge here"
        )
        remedy = (
            f"If these are different sites, give each output its own --prefix, and --from now. Run {dismiss}"
        )
        yield finding("site-shared", "warning" if is_copy else "info", what, remedy)
    if total.splits:
        is_open = any(
            record.faults.splits and record.tally and record.tally.is_partial for _, record in listed
        )
        what = f"has sent {counted(total.splits, 'append')} in parts"
        what += (
            ", and the last one is still incomplete here"
            if is_open
            else ", so a query may have seen only a part"
        )
        remedy = (
            f"Improve the site's link, raise this store's limits, or make smaller appends. Then run {dismiss}"
        )
        yield finding("site-split-append", "warning" if is_open else "info", what, remedy, count=total.splits)


def _sum(faults: Iterable[Faults]) -> Faults:
    columns = zip(*((each.parked, each.lost, each.gaps, each.splits) for each in faults), strict=True)
    return Faults(*map(sum, columns))
