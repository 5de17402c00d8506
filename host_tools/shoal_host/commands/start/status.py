"""`shoal status`: the state of a node, its cluster and a store on one screen."""

# A `Survey` holds what the nodes have answered. `asked` is the first responding node's view of the cluster. `parts`
# maps each question about the store to its answer, or to the error that came instead.

from __future__ import annotations

import asyncio
import math
import os
import shutil
import sys
from typing import Any, Final

import click
import msgspec

from shoal.errors import ShoalError, Unavailable
from shoal.observe.cluster_view import Cluster
from shoal_host.admin.cluster_client import ClusterClient, reported_views, with_cluster
from shoal_host.admin.diagnosis import (
    accepts_writes,
    best_view,
    diagnose,
    margin_of,
    on_jetstream,
    printed,
)
from shoal_host.arguments.options import Target, examples, target_options
from shoal_host.commands.start.status_problems import find_problems, find_unchecked, listed
from shoal_host.commands.start.status_screen import screen
from shoal_host.commands.start.status_survey import Survey, take_survey
from shoal_host.terminal.exits import DAMAGED, ERROR, UNAVAILABLE, exiting_with
from shoal_host.terminal.output import note, print_json

_PATIENCE_S: Final = 2.0


@click.command(epilog=examples("shoal status", "shoal status --url http://board-1:4589 --json"))
@target_options
def status(*, target: Target, as_json: bool) -> None:
    """Show the state of a node and its cluster, and every problem with what to do about it.

    The disk is that of the member that fills up first. Streams, events, connectors, sites, alarms, subscriptions
    and retention are those of --store. What the token may not see is listed as not checked.

    The exit code is 0 if no problem was found, and 1 if something needs attention, such as a firing alarm. It is 5
    if no node responds or the cluster accepts no writes, and 7 if a node has damaged data. Notes do not change it.

    With --json it prints one document: {"ok", "node", "cluster", "disk", "backup", "store", "connectors", "sites",
    "alarms", "problems": [{"level", "what", "do", "kind"}], "notes", "not_checked": [{"what", "why"}]}. What is unknown
    is null.
    """
    survey = with_cluster(target, lambda client: _ask(client, target.store))
    report = report_of(survey)
    with exiting_with(_exit_code(survey, report)):
        if as_json:
            print_json(report)
        else:
            is_plain = os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb"
            lines = screen(report, shutil.get_terminal_size().columns)
            click.echo("\n".join(lines), color=False if is_plain else None)


async def _ask(client: ClusterClient, store: str) -> Survey:
    if sys.stderr.isatty():
        asyncio.get_running_loop().call_later(_PATIENCE_S, note, "waiting for a node that is slow to respond")
    return await take_survey(client, store)


def _exit_code(survey: Survey, report: dict[str, Any]) -> int:
    # A leader notices only after some seconds that it has lost its quorum or NATS, so its view may still look healthy.
    # But requests that need a working leader, such as that for the subscriptions, already fail.
    is_stalled = not report["ok"] and isinstance(survey.parts["subscriptions"], Unavailable)
    if is_stalled or not accepts_writes(diagnose(survey.responses)):
        return UNAVAILABLE
    # Of the problems of a cluster that accepts writes, only damage is an error.
    if any(each["level"] == "error" for each in report["problems"]):
        return DAMAGED
    return 0 if report["ok"] else ERROR


def report_of(survey: Survey) -> dict[str, Any]:
    """Return the document that --json prints."""
    found = reported_views(survey.responses)
    view = best_view(found)
    findings = find_problems(survey)
    problems = [printed(each) | {"kind": each.kind} for each in findings if each.level != "info"]
    name = survey.asked.node_id
    counts = survey.parts["counts"]
    alarms = listed(survey, "alarms")
    role = next((each.role for each in view.members if each.id == name), survey.asked.role)
    return {
        "ok": not problems,
        "node": {"id": name, "url": survey.url, "version": survey.asked.version, "role": role},
        "cluster": _cluster(view, margin_of(view, found)),
        "disk": _disk(survey),
        "backup": _backup(survey),
        "store": {"name": survey.store}
        | {key: None if isinstance(counts, ShoalError) else counts[key] for key in ("streams", "events")},
        "connectors": _connectors(survey),
        "sites": listed(survey, "sites"),
        "alarms": alarms and [{"name": each["name"], "firing": bool(each["firing"])} for each in alarms],
        "problems": problems,
        "notes": [printed(each) | {"kind": each.kind} for each in findings if each.level == "info"],
        "not_checked": find_unchecked(survey),
    }


def _cluster(view: Cluster, margin: int) -> dict[str, Any]:
    up = sum(member.alive for member in view.members)
    is_writable = view.leader is not None and margin >= 0
    return {
        "id": view.cluster_id,
        "nodes": len(view.members),
        "up": up,
        "leader": view.leader if is_writable else None,
        "may_fail": margin if is_writable else None,
        "jetstream": on_jetstream(view),
        "nats": msgspec.to_builtins(view.nats),
    }


def _disk(survey: Survey) -> dict[str, Any] | None:
    """Describe the disk that fills up first. Without a forecast, it is the one with the least free space."""
    full = {view.node_id for view in reported_views(survey.responses) if view.disk_full}
    disks = [
        {
            "node": name,
            "total_bytes": health.disk.total_bytes,
            "available_bytes": health.disk.available_bytes,
            "days_until_full": health.days_until_full,
            "full": name in full,
        }
        for name, health in survey.health.items()
        if not isinstance(health, ShoalError)
    ]

    def room(disk: dict[str, Any]) -> tuple[bool, float, int]:
        days = disk["days_until_full"]
        return not disk["full"], math.inf if days is None else days, disk["available_bytes"]

    return min(disks, key=room, default=None)


def _backup(survey: Survey) -> dict[str, str | None] | None:
    """Return the latest backup of any member, or None if none can tell."""
    times = [each.last_backup_at for each in survey.health.values() if not isinstance(each, ShoalError)]
    return {"last_backup_at": max(filter(None, times), default=None)} if times else None


def _connectors(survey: Survey) -> list[dict[str, str]] | None:
    inputs = listed(survey, "inputs")
    outputs = listed(survey, "outputs")
    if inputs is None or outputs is None:
        return None
    return [
        {"kind": kind, "name": each["name"], "state": each["status"]["state"]}
        for kind, found in (("input", inputs), ("output", outputs))
        for each in found
    ]
