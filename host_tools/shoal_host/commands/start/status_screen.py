"""Lays out the report of `shoal status` for a terminal."""

from __future__ import annotations

import re
import textwrap
from datetime import UTC, datetime
from typing import Any, Final

import click

from shoal.base.amounts import format_duration, format_size
from shoal.base.text import counted
from shoal_host.commands.start.status_problems import named
from shoal_host.terminal.exits import one_line

_LINES: Final = 22
"""With the command and the next prompt, this fills a terminal of 24 lines."""
_SITES_NAMED: Final = 12
_INDENT: Final = 12
_UNKNOWN: Final = "not checked"
_LABELS: Final = {"error": ("Error", "red"), "warning": ("Warning", "yellow"), "info": ("Note", "cyan")}


def screen(report: dict[str, Any], width: int) -> list[str]:
    """Return the lines for the document that --json prints. Problems are never left out, but notes may be."""
    node = report["node"]
    role = "" if node["role"] != "witness" else " (a witness)"
    running = [each["what"] for each in report["notes"] if each["kind"] == "backup-running"]
    notes = [each for each in report["notes"] if each["kind"] != "backup-running"]
    # These two kinds come first, so they are the last to be left out when the screen is full.
    notes.sort(key=lambda each: each["kind"] not in {"member-catching-up", "upgrade-unconfirmed"})
    facts = {
        "Node": f"{node['id']}{role}, shoal {node['version']}, at {node['url']}",
        "Cluster": _cluster(report["cluster"]),
        "Disk": _disk(report["disk"], node["id"]),
        "Backup": _backup(report["backup"], report["cluster"], running),
        "Store": _store(report["store"]),
        "Connectors": _connectors(report["connectors"]),
        **({"Sites": _sites(report["sites"])} if report["sites"] else {}),
        "Alarms": _alarms(report["alarms"]),
    }
    lines = [line for label, text in facts.items() for line in _row(label, text, width)]
    lines.append("")
    for problem in report["problems"]:
        lines += _finding(problem, width)
    end = [
        line
        for each in report["not_checked"]
        for line in _row("Not checked", f"{each['what']}: {each['why']}", width, "cyan")
    ]
    end.append(_verdict(report))
    for index, note in enumerate(notes):
        shown = _finding(note, width)
        if len(lines) + len(shown) + len(end) >= _LINES:
            left = counted(len(notes) - index, "more note" if index else "note")
            lines += _row("Note", f"`shoal status --json` shows {left}", width, "cyan")
            break
        lines += shown
    return lines + end


def _row(label: str, text: str, width: int, colour: str | None = None) -> list[str]:
    """Wrap `text` beside its label. A command in backticks stays on one line, so that it can be copied."""
    # `one_line` escapes NUL, so it can stand for the spaces at which no line may end.
    glued = re.sub(r"`(?:sudo|shoald?) [^`]*`", lambda found: found[0].replace(" ", "\0"), one_line(text))
    wrapped = textwrap.wrap(glued, max(20, width - _INDENT), break_long_words=False, break_on_hyphens=False)
    first, *rest = [line.replace("\0", " ") for line in wrapped] or [""]
    return [click.style(label.ljust(_INDENT), fg=colour, bold=True) + first] + [
        " " * _INDENT + line for line in rest
    ]


def _finding(finding: dict[str, str], width: int) -> list[str]:
    label, colour = _LABELS[finding["level"]]
    remedy = _row("  To do", finding["do"], width) if finding["do"] else []
    return _row(label, finding["what"], width, colour) + remedy


def _verdict(report: dict[str, Any]) -> str:
    if count := len(report["problems"]):
        return click.style(
            f"{counted(count, 'problem')} need{'s' * (count == 1)} attention.", fg="red", bold=True
        )
    if report["not_checked"]:
        return click.style("No problem was found in what could be checked.", bold=True)
    return click.style(
        "Nothing needs attention." if report["notes"] else "All is well.", fg="green", bold=True
    )


def _cluster(cluster: dict[str, Any]) -> str:
    nodes = cluster["nodes"]
    margin = cluster["may_fail"]
    nats = cluster["nats"]
    if not nodes:
        return f"this node is {'joining' if cluster['leader'] else 'not a member of'} a cluster"
    if nodes == 1 and margin is not None and not cluster["jetstream"]:
        return "a single node, with no other to take over"
    leader = "there is no leader" if cluster["leader"] is None else f"{cluster['leader']} leads"
    tolerance = "nothing can be written" if margin is None else f"{margin or 'none'} may fail"
    verb = "is" if cluster["up"] == 1 else "are"
    text = f"{cluster['up']} of {counted(nodes, 'node')} {verb} up, {leader}, {tolerance}"
    if nats and nats["margin"] >= 0:
        text += f"; {nats['margin'] or 'none'} of {counted(nats['servers'], 'NATS server')} may fail"
    return text


def _disk(disk: dict[str, Any] | None, node_id: str) -> str:
    if disk is None:
        return _UNKNOWN
    days = disk["days_until_full"]
    if disk["full"]:
        forecast = "too little for appends"
    elif days is None:
        forecast = "no forecast"
    else:
        forecast = f"full in about {int(days):,} days" if days >= 2 else "full in less than two days"
    where = "" if disk["node"] == node_id else f" (on {disk['node']})"
    return f"{format_size(disk['available_bytes'])} of {format_size(disk['total_bytes'])} free, {forecast}{where}"


def _backup(backup: dict[str, Any] | None, cluster: dict[str, Any], running: list[str]) -> str:
    if backup is None:
        return _UNKNOWN
    if last := backup["last_backup_at"]:
        return "; ".join([f"last at {last[:19].replace('T', ' ')} UTC", *running])
    if running:
        return "; ".join(running)
    if cluster["nodes"] > 1 or cluster["jetstream"]:
        return "none yet"
    return "never, so a dead disk loses everything: see `shoal backup --help`"


def _store(store: dict[str, Any]) -> str:
    known = [
        counted(store[f"{noun}s"], noun) for noun in ("stream", "event") if store[f"{noun}s"] is not None
    ]
    return f"{store['name']}: {', '.join(known) or _UNKNOWN}"


def _connectors(connectors: list[dict[str, str]] | None) -> str:
    if not connectors:
        return _UNKNOWN if connectors is None else "none"
    kinds = [each["kind"] for each in connectors]
    states = [each["state"] for each in connectors]
    parts = [counted(kinds.count(kind), kind) for kind in ("input", "output") if kind in kinds]
    others = [f"{states.count(state):,} {state}" for state in ("failing", "starting") if state in states]
    return ", ".join(parts + (others or ["all running" if len(states) > 1 else "running"]))


def _sites(sites: list[dict[str, Any]]) -> str:
    """Name the sites with problems first, and then those that have been silent for longest."""
    ordered = sorted(sites, key=lambda each: (not each["problems"], each["last_sent_at"] or ""))
    named_sites = [*map(_site, ordered[:_SITES_NAMED])]
    if (more := len(sites) - _SITES_NAMED) > 0:
        named_sites.append(f"and {more:,} more in `shoal site list`")
    return "; ".join(named_sites)


def _site(site: dict[str, Any]) -> str:
    facts = "is refused" if site["state"] == "refused" else "has sent nothing"
    if last := site["last_sent_at"]:
        age_s = (datetime.now(UTC) - datetime.fromisoformat(last)).total_seconds()
        facts = f"sent {format_duration(max(1, age_s), 's', rounded=True)} ago"
    if site["lost"]:
        facts += f", lost {site['lost']:,}"
    return f"{site['name']} {facts}{', losses unknown' if site['prefix'] is None else ''}"


def _alarms(alarms: list[dict[str, Any]] | None) -> str:
    if not alarms:
        return _UNKNOWN if alarms is None else "none"
    firing = [each["name"] for each in alarms if each["firing"]]
    state = f"{len(firing):,} firing: {named(firing)}" if firing else "none firing"
    return f"{counted(len(alarms), 'alarm')}, {state}"
