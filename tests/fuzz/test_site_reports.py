"""Whatever a site reports is refused, or ends in findings that can be shown."""

from __future__ import annotations

from random import Random

from shoal.errors import InvalidRequest
from shoal.features.connectors.site_list import site_list
from shoal.model.sites.registry import Record, key_of, with_sender, with_tally
from shoal.model.sites.reports import Report, Tally, encode_report, parse_report

PIECES = ["", "9" * 15, "9" * 30, "-", "null", "1e3", "\\u001b", "\\ud800", "[" * 5_000, *'07",[]\n²\udc80']


def test_a_damaged_report_is_refused_or_can_be_listed():
    random, registry, records = Random(1), {}, {}
    tally = Tally("count", 5, 1_800_000_000_000_000, 5, 1, 2, 3, is_partial=True)
    whole = Report("kü/", "origin", "history", "", "out", "id", missing_after_us=1, tally=tally)
    sound = encode_report(whole)
    assert parse_report(sound) == whole
    assert sound.isascii()
    for _ in range(600):
        header = [*sound]
        header[random.randrange(len(header))] = random.choice(PIECES)
        try:
            report = parse_report("".join(header))
        except InvalidRequest:
            continue
        registry = with_sender(registry, report, "token", has_receipt=random.random() < 0.5)
        key = key_of(report, "token")
        records[key] = with_tally(records.get(key, Record(key)), report, report.tally, None)
    listed = site_list("main", "history", [(sender, records[key]) for key, sender in registry.items()])
    assert len(listed.sites) > 5
    assert all(problem.isprintable() for each in listed.sites for problem in each.problems)
