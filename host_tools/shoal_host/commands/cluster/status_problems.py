"""Finds the problems in a `Survey`, and what it has left unchecked."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Final

from shoal.errors import Forbidden, NotFound, ShoalError, Unavailable
from shoal_host.admin.cluster_client import reported_views
from shoal_host.admin.diagnosis import Finding, Level, accepts_writes, best_view, diagnose, plain_http
from shoal_host.commands.cluster.doctor import Check, event_times, health_problems
from shoal_host.commands.cluster.status_survey import Answer, Survey, lacks_route
from shoal_host.terminal.reading_line import human_bytes

_LOW_DISK_BYTES: Final = 10**9
"""A disk that is 90% full needs attention only below this much free space, because a large one still has room."""
_SUBJECTS_NAMED: Final = 3
_LEVELS: Final[tuple[Level, ...]] = ("error", "warning", "info")
_PARTS: Final = {
    "counts": "the numbers of streams and events",
    "inputs": "inputs",
    "outputs": "outputs",
    "alarms": "alarms",
    "subscriptions": "subscriptions",
    "retention": "retention",
}
_ERASING: Final = "erasing it is in progress"
"""The end of a health problem that follows every permanent deletion, and passes by itself."""
_FAULTS_OF_ALARMS: Final = ("cannot be evaluated", "follows ")
"""The beginnings of the warnings of an alarm that misses values."""
_HARMLESS_NOTES: Final = ("removal by age begins in", "because of another policy", "the roll-ups of")
"""The beginnings of the notes of a retention plan that do not keep it from removing events."""


def listed(survey: Survey, part: str) -> list[dict[str, Any]] | None:
    """Return the store's inputs, outputs, alarms, subscriptions or policies, or None if they could not be seen."""
    answer = survey.parts[part]
    return None if isinstance(answer, ShoalError) else list(answer[part])


def find_problems(survey: Survey) -> list[Finding]:
    """Return each problem and note once, the most severe first."""
    of_cluster = diagnose(survey.responses)
    of_nodes = [*_of_nodes(survey, of_cluster)]
    said = [each.what for each in of_nodes]
    of_store = [
        each
        for each in (*_connectors(survey), *_alarms(survey), *_parked(survey), *_retention(survey))
        # A node's health repeats failing connectors and archives, but this machine may not reach that node.
        if not any(each.what.partition(": ")[0] in other for other in said)
    ]
    # The owner may have chosen plain HTTP, so it does not change the exit code.
    unencrypted = [replace(each, level="info") for each in plain_http(survey.responses)]
    found = [*of_cluster, *unencrypted, *of_nodes, *_from(survey.clock), *of_store]
    if accepts_writes(of_cluster):  # Otherwise the cluster's error explains why requests fail.
        found += _failures(survey)
    return sorted(dict.fromkeys(found), key=lambda each: _LEVELS.index(each.level))


def find_unchecked(survey: Survey) -> list[dict[str, str]]:
    """Return what could not be checked and why, with one entry for each reason."""
    reasons: dict[str, list[str]] = {}
    for what, why in _unchecked(survey):
        reasons.setdefault(why, []).append(what)
    return [{"what": ", ".join(parts), "why": why} for why, parts in reasons.items()]


def _unchecked(survey: Survey) -> Iterator[tuple[str, str]]:
    access, info, counts, retention = (survey.parts[key] for key in ("access", "info", "counts", "retention"))
    is_limited = isinstance(access, dict) and bool(access.get("streams"))
    limited = "the token is limited to some streams"
    for what, error in _errors(survey):
        if isinstance(error, Forbidden):
            yield what, limited if is_limited else "the token does not allow it"
        else:
            yield what, "the node's release does not report it" if lacks_route(error) else str(error)
    if is_limited:
        yield "the subscriptions of other streams, other stores", limited
    if isinstance(counts, dict) and counts["events"] is None:
        yield "the number of events", "the node's release does not report it"
        if listed(survey, "policies") and listed(survey, "subscriptions"):
            yield "subscriptions that hold up a count or size limit", "the node's release does not report it"
    if isinstance(retention, dict) and not retention["complete"]:
        yield "retention", "it takes long on this store, so run `shoal retention list`"
    if isinstance(info, dict) and (others := [name for name in info["stores"] if name != survey.store]):
        yield f"other stores ({named(others)})", "choose one with --store"
    view = best_view(reported_views(survey.responses))
    for member in view["members"]:
        if member["alive"] and member["id"] not in survey.health:
            yield f"the health of {member['id']}", "this machine gets no answer from there"


def named(names: list[str]) -> str:
    """Join the first few of `names`, and count the rest."""
    more = len(names) - _SUBJECTS_NAMED
    return ", ".join(names[:_SUBJECTS_NAMED]) + (f" and {more:,} more" if more > 0 else "")


def counted(count: int, noun: str) -> str:
    """Return a number with its noun, such as "1 event" or "2,000 events"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def _errors(survey: Survey) -> Iterator[tuple[str, ShoalError]]:
    answers: dict[str, Answer] = {f"the health of {name}": each for name, each in survey.health.items()}
    answers |= {what: survey.parts[part] for part, what in _PARTS.items()}
    if isinstance(retention := survey.parts["retention"], dict):
        answers |= {f"the retention policy {name}": plan for name, plan in retention["plans"].items()}
    return ((what, each) for what, each in answers.items() if isinstance(each, ShoalError))


def _failures(survey: Survey) -> Iterator[Finding]:
    """Report requests that should have worked, so that a node that hangs does not pass for a healthy one."""
    failed = [
        what
        for what, error in _errors(survey)
        if not isinstance(error, Forbidden | NotFound)
        # A witness has no stores, and refuses questions about them.
        and not (isinstance(error, Unavailable) and "is a witness" in error.detail)
    ]
    if failed:
        what = f"the node failed to report {named(failed)}"
        yield Finding(
            "warning", what, "try again; if this persists, run `shoal doctor` and see the node's log"
        )


def _from(checks: Iterable[Check]) -> Iterator[Finding]:
    for check in checks:
        if check.what.endswith(_ERASING):
            yield Finding("info", check.what, "")
        elif check.result != "ok":
            level: Level = "error" if check.result == "FAILS" else "warning"
            yield Finding(level, check.what, check.do or "see the node's log")


def _of_nodes(survey: Survey, known: Sequence[Finding]) -> Iterator[Finding]:
    """Yield the problems in the nodes' health that are not `known`. In a cluster, each names the nodes that have it."""
    views = reported_views(survey.responses)
    full = {view["node_id"] for view in views if view["disk_full"]}
    reporters: dict[Finding, list[str]] = {}
    for name, health in survey.health.items():
        if not isinstance(health, ShoalError):
            checks = (*health_problems("health", health), *event_times(health))
            for finding in (*_from(checks), *_board(health, is_full=name in full)):
                # On JetStream, the health of a node repeats what its cluster status says about NATS.
                if not any(each.what in finding.what or finding.what in each.remedy for each in known):
                    reporters.setdefault(finding, []).append(name)
    is_alone = len(best_view(views)["members"]) <= 1 and len(survey.health) == 1
    for finding, names in reporters.items():
        yield finding if is_alone else replace(finding, what=f"{', '.join(sorted(names))}: {finding.what}")


def _board(health: dict[str, Any], *, is_full: bool) -> Iterator[Finding]:
    """Rate disk, memory and temperature. A busy laptop is hot and short of memory, so these two are only notes."""
    disk = health["disk"]
    if disk["level"] != "ok" and not is_full:
        is_urgent = disk["level"] == "critical" or disk["available_bytes"] < _LOW_DISK_BYTES
        yield Finding(
            "warning" if is_urgent else "info",
            f"the disk is {disk['used_ratio']:.0%} full, and {human_bytes(disk['available_bytes'])} are free",
            "free some space, or remove old events with `shoal retention set`: a full disk refuses appends",
        )
    if health["memory"]["level"] == "critical":
        what = f"{health['memory']['used_ratio']:.0%} of the memory is in use"
        yield Finding("info", what, "stop other programs if the node is slow")
    if hot := [each["celsius"] for each in health["temperatures"] if each["level"] == "critical"]:
        yield Finding(
            "info", f"the temperature is {max(hot):.0f} °C", "improve the cooling if it stays so high"
        )


def _command(survey: Survey, *words: str) -> str:
    store = () if survey.store == "main" else ("--store", survey.store)
    return f"`{shlex.join(('shoal', *words, *store))}`"


def _connectors(survey: Survey) -> Iterator[Finding]:
    for kind in ("input", "output"):
        for each in listed(survey, f"{kind}s") or ():
            name, status = each["name"], each["status"]
            label = f"{kind} {name}" + ("" if survey.store == "main" else f" of store {survey.store}")
            reasons = f"see the reasons with {_command(survey, kind, 'list')}"
            if status["state"] == "failing":
                remedy = f"check it with {_command(survey, kind, 'test', name)}"
                yield Finding("warning", f"{label} is failing: {status['last_error']}", remedy)
            if parked := status.get("parked"):
                yield _parked_events(survey, kind, name, parked)
            # This total never falls, so as a problem it would hide every later one from a script.
            if lost := status.get("lost"):
                unit = "message" if kind == "input" else "event"
                yield Finding("info", f"{label} has lost {counted(lost, unit)} so far", reasons)
            for warning in status.get("warnings", ()):
                what, _, remedy = warning.partition(". ")
                yield Finding("info", f"{label} warns: {what}", remedy or reasons)


def _alarms(survey: Survey) -> Iterator[Finding]:
    for alarm in listed(survey, "alarms") or ():
        name, details = alarm["name"], _command(survey, "alarm", "list")
        if alarm["firing"]:
            shown = [each["message"] for each in alarm["firing"][:_SUBJECTS_NAMED]]
            more = len(alarm["firing"]) - len(shown) + (alarm.get("more") or {"count": 0})["count"]
            what = f"alarm {name} is firing: {'; '.join(shown)}{f'; and {more:,} more' if more else ''}"
            yield Finding("warning", what, f"remove the cause; {details} shows the rule")
        if alarm["delivery_error"] is not None:
            remedy = f"correct the target, and try it with {_command(survey, 'alarm', 'test', name)}"
            yield Finding("warning", f"alarm {name} cannot notify {alarm['delivery_error']}", remedy)
        if warning := alarm.get("warning"):
            # Most warnings say that an alarm has seen no value yet, which is normal for a new one.
            level: Level = "warning" if warning.startswith(_FAULTS_OF_ALARMS) else "info"
            yield Finding(level, f"alarm {name} may not fire: {warning}", f"check its rule with {details}")


def _parked(survey: Survey) -> Iterator[Finding]:
    for each in listed(survey, "subscriptions") or ():
        if each["parked"]:
            yield _parked_events(survey, "subscription", each["name"], each["parked"])


def _parked_events(survey: Survey, kind: str, name: str, count: int) -> Finding:
    why, again = (_command(survey, kind, verb, name) for verb in ("parked", "replay"))
    what = f"{kind} {name} has {counted(count, 'parked event')}"
    return Finding(
        "warning",
        what,
        f"see why with {why}, correct that, and run {again}. They count until they are processed",
    )


def _retention(survey: Survey) -> Iterator[Finding]:
    retention = survey.parts["retention"]
    plans = {} if isinstance(retention, ShoalError) else retention["plans"]
    for _, plan in sorted(plans.items()):
        for note in () if isinstance(plan, ShoalError) else plan.get("notes", ()):
            what, _, remedy = note.partition(". ")
            if note.startswith(_HARMLESS_NOTES):
                yield Finding("info", what, remedy)
            else:
                policies = _command(survey, "retention", "list")
                yield Finding(
                    "warning", what, remedy or f"remove the cause, or change the policy: {policies}"
                )
