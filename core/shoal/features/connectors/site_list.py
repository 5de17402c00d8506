"""Presents a store's registry of sites to clients."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from shoal.base.text import escape_controls
from shoal.features.connectors.views import Site, SiteList
from shoal.model.sites.findings import Listed, findings_of, unheard
from shoal.types import timestamp


def site_list(store: str, history: str, listed: Sequence[Listed]) -> SiteList:
    """Return a row for each sender. One that was replaced has a row only if it is the last of its name."""
    problems = defaultdict(list)
    for finding in findings_of(store, history, listed):
        problems[finding.data.get("site")].append(str(finding))
    for name in unheard(history, listed):
        problems[name].append(f"site {escape_controls(name)} has not reported since this store was restored")
    current = {sender.name for sender, _ in listed if sender.state != "replaced"}
    sites = [
        Site(
            sender.name,
            sender.state,
            sender.prefix,
            sender.output or None,
            sender.token or None,
            timestamp(record.sent_us) if record.sent_us else None,
            timestamp(tally.epoch_us) if (tally := record.tally) and tally.epoch_us else None,
            tally.sent if tally else None,
            tally.parked if tally else None,
            tally.lost if tally else None,
            problems[sender.name],
        )
        for sender, record in listed
        if sender.state != "replaced" or sender.name not in current
    ]
    return SiteList(sorted(sites, key=lambda site: site.name))
