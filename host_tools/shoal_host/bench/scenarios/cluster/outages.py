"""Measures how long appends are interrupted when the leader is killed or paused."""

from __future__ import annotations

import asyncio
import signal
import time
from typing import TYPE_CHECKING, Final

from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.rows import Row, Spread, at_most
from shoal_host.bench.scenarios.cluster import shoal_nodes
from shoal_host.bench.scenarios.cluster.outage_clients import Watched, clients, until

if TYPE_CHECKING:
    from shoal_host.local.cluster import LocalCluster

CLIENTS: Final = 6
_PAUSE_S: Final = 1.5
"""Between trials: the board that came back catches up, and the group is as it was."""
_LIMIT_S: Final = 30.0
_PAUSED_S: Final = 8.0


async def killed(bench: Bench) -> list[Row]:
    """SIGKILL to the leader, and the time until an append that began later is answered."""
    took: list[float] = []
    directory = bench.fresh("killed")
    where = await shoal_nodes.places(directory)
    urls = [place.url for place in where]
    async with shoal_nodes.boards(where) as boards, clients(urls, CLIENTS, "killed") as watched:
        for trial in range(bench.sizes.kills):
            await asyncio.sleep(_PAUSE_S)
            leader = await _leader(boards)
            moment = time.monotonic()
            await boards.kill(leader)
            took.append(await _first_after(watched, moment))
            bench.say(f"    trial {trial + 1}: {took[-1]:.3f} s")
            await boards.restart(leader)
            await boards.until_led()
    bench.done_with(directory)
    return [killed_row(took, watched.errors)]


def killed_row(took: list[float], errors: list[str]) -> Row:
    """The median and the worst of all trials."""
    found = Spread.of(took)
    return Row(
        "cluster-killed",
        f"leader killed: next acknowledged append, {len(took)} trials",
        "s",
        found,
        targets=(
            at_most("median under 0.5 s", found.median, 0.5),
            at_most("worst under 1.5 s", found.high, 1.5),
        ),
        details={"trials_s": took, "errors": errors},
    )


async def paused(bench: Bench) -> list[Row]:
    """SIGSTOP to the leader: the longest that any client waits for an answer meanwhile."""
    gaps: list[float] = []
    hung = 0
    directory = bench.fresh("paused")
    where = await shoal_nodes.places(directory)
    urls = [place.url for place in where]
    async with shoal_nodes.boards(where) as boards, clients(urls, CLIENTS, "paused") as watched:
        for _ in range(bench.sizes.pauses):
            await asyncio.sleep(_PAUSE_S)
            leader = await _leader(boards)
            moment = time.monotonic()
            boards.nodes[leader].child.send_signal(signal.SIGSTOP)
            await asyncio.sleep(_PAUSED_S)
            end = time.monotonic()
            gaps.append(watched.longest_silence(moment, end))
            hung += sum(not any(a.began > moment for a in answers) for answers in watched.answers)
            boards.nodes[leader].child.send_signal(signal.SIGCONT)
            await boards.until_led()
    bench.done_with(directory)
    return [paused_row(gaps, hung, watched.errors)]


def paused_row(gaps: list[float], hung: int, errors: list[str]) -> Row:
    """Each trial counts with the client that waited longest."""
    found = Spread.of(gaps)
    return Row(
        "cluster-paused",
        f"leader paused for {_PAUSED_S:g} s: longest wait of {CLIENTS} clients, {len(gaps)} trials",
        "s",
        found,
        targets=(at_most("all go on within 2 s", found.high, 2), at_most("none hangs", hung, 0)),
        details={"trials_s": gaps, "errors": errors},
    )


async def _leader(boards: LocalCluster) -> int:
    """The leader's index. Raises Unavailable."""
    name = await boards.until_led()
    return [place.node_id for place in boards.places].index(name)


async def _first_after(watched: Watched, moment: float) -> float:
    """Seconds until an append that began later is answered; the limit when none is."""
    await until(lambda: watched.first_after(moment) is not None, _LIMIT_S)
    first = watched.first_after(moment)
    return _LIMIT_S if first is None else first
