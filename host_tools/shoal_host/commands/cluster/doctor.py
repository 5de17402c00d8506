"""`shoal doctor`: which step fails on the way to a working cluster, and what to do about it."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Iterator, Sequence
from datetime import datetime
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING, Any, Final

import click
import msgspec

from shoal.errors import ConfigError, ShoalError
from shoal_host.admin.cluster_client import Asked, ClusterClient, View, boards_of
from shoal_host.admin.diagnosis import diagnose
from shoal_host.arguments.options import Target, target_options
from shoal_host.terminal.exits import ERROR, advice, one_line
from shoal_host.terminal.output import print_json, print_table

if TYPE_CHECKING:
    from shoal.config import Config
    from shoal.security.identity import TlsIdentity

CLOCK_S: Final = 5.0
"""Clocks further apart than this are worth a word."""
LISTEN_MORE_S: Final = 1.0
"""How much longer to listen than boards pause between beacons."""
_KNOCK_S: Final = 3.0

Row = tuple[str, str, str, str]
"""Step, result (ok, warning, FAILS), what was seen, what to do."""


@click.command(
    epilog="""\b
Examples:
  shoal doctor
  shoal doctor --config ./shoald.toml --url http://board-1:4589
"""
)
@click.option(
    "--config",
    metavar="FILE",
    envvar="SHOAL_CONFIG",
    show_envvar=True,
    help="The TOML file of this board, to check its keys, its secret and its connections to other boards.",
)
@target_options
def doctor(config: str | None, *, target: Target, as_json: bool) -> None:
    """Check address, token, disk, time, discovery, TLS and quorum, and say how to fix what fails.

    To check keys and TLS too, run it on a board with that board's --config or SHOAL_ variables. The exit code
    is 1 if a check fails, otherwise 0.

    With --json one document: {"ok", "steps": [{"step", "result", "what", "do"}]}.
    """
    rows = asyncio.run(_examine(config, target))
    good = all(row[1] != "FAILS" for row in rows)
    if as_json:
        names = ("step", "result", "what", "do")
        print_json({"ok": good, "steps": [dict(zip(names, row, strict=True)) for row in rows]})
    else:
        print_table(("step", "result", "what", "to do"), rows)
        click.echo("no step fails" if good else "the first step that fails is the one to mend")
    if not good:
        sys.exit(ERROR)


async def _examine(config: str | None, target: Target) -> list[Row]:
    rows: list[Row] = []
    settings, identity = await asyncio.to_thread(_settings, config, rows)
    async with boards_of(target) as boards:
        for url in boards.urls:
            rows += await _board(boards, url)
        asked = await boards.ask_all()
    found = [each.view for each in asked if each.view is not None]
    if settings is not None and settings.mode == "cluster":
        rows += await _discovery(settings, found)
    if identity is not None:
        rows += await _doors(identity, found, () if settings is None else settings.seeds)
    return rows + list(_quorum(asked))


# -- this machine --------------------------------------------------------------------------------


def _settings(path: str | None, rows: list[Row]) -> tuple[Config | None, TlsIdentity | None]:
    """Configuration and keys of the board that this is, if it is one. Blocks."""
    from shoal.__main__ import read_config
    from shoal.discovery.discovery import read_secret
    from shoal.security.identity import load_identity

    if path is None and os.environ.get("SHOAL_MODE") != "cluster":
        return None, None
    try:
        settings = read_config({"config": path}, os.environ)
    except ConfigError as error:
        rows.append(("configuration", "FAILS", str(error), "mend that key"))
        return None, None
    rows.append(("configuration", "ok", f"mode {settings.mode}, data in {settings.data_dir}", ""))
    if settings.mode != "cluster" or settings.tls_dir is None:
        return settings, None
    try:
        if {"multicast", "mdns"} & set(settings.discovery.methods):
            read_secret(settings.discovery)
        rows.append(("secret", "ok", "beacons can be signed", ""))
    except ConfigError as error:
        rows.append(("secret", "FAILS", str(error), "give all boards of the cluster the same secret"))
    try:
        identity = load_identity(settings.tls_dir)
    except ConfigError as error:
        rows.append(("keys", "FAILS", str(error), "make keys for this board: shoal ca --help"))
        return settings, None
    rows.append(("keys", "ok", f"certificate of {identity.node_id} in {identity.cluster_id}", ""))
    return settings, identity


# -- each board ----------------------------------------------------------------------------------


async def _board(boards: ClusterClient, url: str) -> list[Row]:
    """Its address, its token, its readiness, its disk, its clock."""
    try:
        await boards.get(url, "/livez")
        rows: list[Row] = [(f"address {url}", "ok", "it answers", "")]
    except ShoalError as error:
        return [
            (f"address {url}", "FAILS", str(error), "see whether shoald runs there, and the port is right")
        ]
    sent_s = time.time()
    try:
        reply = await boards.get(url, "/v1/health")
    except ShoalError as error:
        return [*rows, ("token", "FAILS", str(error), advice(error) or "see the log of that board")]
    rows.append(("token", "ok", "it is taken", ""))
    health = msgspec.json.decode(reply.body)
    rows.append(_disk(health))
    rows += event_times(health)
    if what_and_todo := health.get("conflict"):
        what, _, todo = what_and_todo.partition(". ")
        rows.append(("identity", "FAILS", what, todo))
    rows += await _clock(boards, url, reply.headers.get("Date", ""), sent_s)
    try:
        await boards.get(url, "/readyz")
        rows.append(("ready", "ok", "it takes requests", ""))
    except ShoalError as error:
        rows.append(("ready", "FAILS", str(error), "what is said there"))
    return rows


def _disk(health: dict[str, Any]) -> Row:
    disk = health["disk"]
    seen = f"{disk['available_bytes'] / 2**20:,.0f} MiB of {disk['total_bytes'] / 2**20:,.0f} are free"
    if disk["level"] == "ok":
        return ("disk", "ok", seen, "")
    return ("disk", "warning", seen, "free some space: a full disk refuses appends; reads go on")


def event_times(health: dict[str, Any]) -> Iterator[Row]:
    """What a board says of its clock and the times of events, if they disagree; the first release says nothing."""
    match health.get("clock"):
        case {"disagreement": "order-ahead"}:
            seen = "a clock was ahead, and so are the timestamps of new events, which keep their order"
            todo = (
                "go by clock_time, which says when an event happened; shoal cluster time corrects wrong ones"
            )
            yield ("events", "warning", seen, todo)
        case {"disagreement": "clock-not-believed"}:
            seen = "new events get another time than its clock says, which is not believed"
            todo = "have its clock synchronised (chrony, systemd-timesyncd), or run shoal cluster time --now"
            yield ("events", "warning", seen, todo)


async def _clock(boards: ClusterClient, url: str, date: str, here_s: float) -> list[Row]:
    """Whether the time that its events get is this machine's; `date` is its clock's, for the first release."""
    apart_ms = 0
    try:
        view = await boards.time(url)
        there, apart_ms, here_s = datetime.fromisoformat(view["time"]), view["apart_ms"], time.time()
    except ShoalError:
        try:
            there = parsedate_to_datetime(date)
        except ValueError:
            return []
    apart_s = there.timestamp() - here_s
    todo = "have clocks synchronised (NTP), or without internet tell the boards the time: shoal cluster time --now"
    if abs(apart_s) > CLOCK_S:
        return [("time", "warning", f"its time is {apart_s:+,.0f} s from this machine's", todo)]
    if apart_ms > CLOCK_S * 1000:
        return [("time", "warning", f"the boards' times are {apart_ms / 1000:,.0f} s apart", todo)]
    return [("time", "ok", "it agrees with this machine's", "")]


# -- the way between boards ----------------------------------------------------------------------


async def _discovery(settings: Config, found: Sequence[View]) -> list[Row]:
    """Who is heard from here, by the board's own methods."""
    from shoal.discovery.discovery import read_secret
    from shoal_host.commands.cluster.discover import listen

    methods = ", ".join(settings.discovery.methods) or "no method"
    try:
        secret = await asyncio.to_thread(read_secret, settings.discovery)
        peers, addresses = await listen(
            settings, secret, settings.discovery.interval_ms / 1000 + LISTEN_MORE_S
        )
    except (ShoalError, OSError) as error:
        return [("discovery", "FAILS", str(error), "mend that, or name boards with --seed")]
    heard = len(peers) + len(addresses)
    if heard:
        return [("discovery", "ok", f"{heard} heard by {methods}", "")]
    seeds = f"; seeds: {', '.join(settings.seeds)}" if settings.seeds else ""
    if settings.seeds or found:
        return [
            (
                "discovery",
                "warning",
                f"nobody is heard by {methods}{seeds}",
                "fine where seeds name the others",
            )
        ]
    return [
        (
            "discovery",
            "FAILS",
            f"nobody is heard by {methods}",
            "same secret, group and port on all boards; does the switch pass multicast? Else name boards with --seed",
        )
    ]


async def _doors(identity: TlsIdentity, found: Sequence[View], seeds: Sequence[str]) -> list[Row]:
    """The peer port of each member and seed, with this board's keys."""
    doors = {
        (member["id"], address)
        for view in found
        for member in view["members"]
        for address in member["addresses"]
    }
    doors |= {("", seed) for seed in seeds if seed not in {address for _, address in doors}}
    return list(await asyncio.gather(*(_knock(identity, *door) for door in sorted(doors))))


async def _knock(identity: TlsIdentity, node_id: str, address: str) -> Row:
    import ssl

    from shoal.base.address import split_address
    from shoal.peers.wrong_port import http_port_advice
    from shoal.security.certificates import CertificateError, subject_of

    step = f"TLS to {node_id or 'the seed'} at {address}"
    try:
        async with asyncio.timeout(_KNOCK_S):
            host, port = split_address(address)
            _, writer = await asyncio.open_connection(host, port, ssl=identity.dial, server_hostname="")
        shown = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.transport.abort()
        subject = subject_of(shown)
    except ssl.SSLError as error:
        todo = (
            await http_port_advice(address) or "is it of another cluster? It needs a certificate of this one"
        )
        return (step, "FAILS", f"no TLS: {error.reason}", todo)
    except CertificateError as error:
        return (step, "FAILS", str(error), "give it a certificate of this cluster")
    except (OSError, TimeoutError, ValueError) as error:
        return (
            step,
            "FAILS" if node_id else "warning",  # the others may do without that seed
            f"no connection: {str(error) or 'it takes too long'}",
            "power, shoald, firewall, peer_listen",
        )
    if node_id and subject.node_id != node_id:
        return (
            step,
            "FAILS",
            f"{subject.node_id} answers there",
            "two boards have one address, or names were swapped",
        )
    return (step, "ok", "its certificate is of this cluster", "")


def _quorum(asked: Sequence[Asked]) -> Iterator[Row]:
    """What `shoal cluster status` finds."""
    if all(each.view is None for each in asked):
        return
    findings = [finding for finding in diagnose(asked) if finding.level != "info"]
    for finding in findings:
        result = "FAILS" if finding.level == "error" else "warning"
        yield ("quorum", result, one_line(finding.what), one_line(finding.todo))
    if not findings:
        yield ("quorum", "ok", "the cluster takes writes", "")
