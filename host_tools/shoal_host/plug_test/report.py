"""The result of a plug test (`shoal lab --url`, in which the owner cuts the power), and its wording."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, Literal

import msgspec

Verdict = Literal["lost", "none", "unproven", "survived"]

_CONCLUSIONS: Final[dict[Verdict, str]] = {
    "lost": "LOST: acknowledged events are gone or changed, probably because a card or disk confirms writes before it "
    "has stored them. Other streams may have lost events too. Keep your backup, replace the card, and test again.",
    "none": "There is no verdict, for the reasons above. Check the nodes with `shoal status`, and test again.",
    "unproven": "Nothing was lost, but this run has proved nothing about power cuts: there was no outage in which all "
    "nodes restarted. Test again, and pull all plugs at once.",
    "survived": "All nodes restarted at once, and every acknowledged event survived. A card may fail only in some "
    "power cuts, so repeat the test a few times.",
}


class Outage(msgspec.Struct):
    """A time without acknowledgements. `down` names the nodes that had restarted or were still away at its end."""

    after_s: float
    error: str
    duration_s: float | None = None
    """None if the outage has not ended."""
    down: tuple[str, ...] = ()


class Copy(msgspec.Struct):
    """What was found on one node. `problem` says why not all of its events could be compared."""

    node_id: str
    url: str
    lost: int = 0
    restarted: bool = False
    problem: str | None = "the test was interrupted"


class Report(msgspec.Struct, frozen=True):
    """The result. `lost` counts the events that at least one node has lost or changed."""

    verdict: Verdict
    conclusion: str
    stream: str
    acknowledged: int
    lost: int
    outages: Sequence[Outage]
    latency_ms: dict[str, int]
    nodes: Sequence[Copy]


def judge(lost: int, outages: Sequence[Outage], copies: Sequence[Copy]) -> tuple[Verdict, str]:
    """Return the verdict and its explanation. A proven loss counts even if a node is away."""
    verdict: Verdict = "unproven"
    if lost:
        verdict = "lost"
    elif any(copy.problem for copy in copies) or any(outage.duration_s is None for outage in outages):
        verdict = "none"
    elif any(all(copy.restarted and copy.node_id in outage.down for copy in copies) for outage in outages):
        verdict = "survived"
    return verdict, _CONCLUSIONS[verdict]


def summarise(latencies_s: Sequence[float]) -> dict[str, int]:
    """Return the median, the 99th percentile and the worst of at least one latency, in milliseconds."""
    ordered = sorted(latencies_s)
    ranks = {"median": len(ordered) // 2, "p99": len(ordered) * 99 // 100, "worst": -1}
    return {name: round(ordered[rank] * 1000) for name, rank in ranks.items()}


def describe(report: Report) -> Iterator[str]:
    """Yield the lines of the report for people."""
    yield f"events: {report.acknowledged:,} acknowledged, {report.lost:,} lost or changed"
    yield "append latency: " + ", ".join(f"{name} {ms:,} ms" for name, ms in report.latency_ms.items())
    yield f"outages: {len(report.outages)}"
    for outage in report.outages:
        length = f"not over: {outage.error}" if outage.duration_s is None else f"for {outage.duration_s} s"
        yield f"  after {outage.after_s} s, {length}"
    for copy in report.nodes:
        found = f"{copy.lost:,} lost or changed" if copy.lost or not copy.problem else ""
        facts = (
            copy.restarted and "restarted",
            found,
            copy.problem and f"not fully compared: {copy.problem}",
        )
        yield f"{copy.node_id} at {copy.url}: {', '.join(fact for fact in facts if fact)}"
    yield report.conclusion
    if report.verdict == "survived" and len(report.nodes) > 1:
        yield "A cluster repairs one member from the others. To judge a card, test it in a single node."
    yield f"Remove the test's events with: shoal delete {report.stream} --url {report.nodes[0].url}"
