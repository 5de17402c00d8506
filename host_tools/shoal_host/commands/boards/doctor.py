"""`shoal doctor`: checks each requirement of a working cluster, and suggests a fix for each failure."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterable, Sequence
from datetime import datetime
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

import click
import msgspec

from shoal.base import timeouts
from shoal.base.amounts import format_size
from shoal.base.findings import Finding
from shoal.base.transports import abort
from shoal.errors import ConfigError, NotFound, OutdatedNode, ShoalError
from shoal.http.board_health import Health
from shoal.model.time.views import ClusterTime
from shoal.observe import cluster_findings
from shoal.observe.cluster_view import Cluster
from shoal.observe.released_texts import IN_PROBLEMS, of_text
from shoal_host.admin.cluster_client import (
    ClusterClient,
    decode_response,
    open_cluster,
    reported_views,
)
from shoal_host.admin.diagnosis import NOT_CHECKED, diagnose, plain_http
from shoal_host.arguments.options import Target, examples, target_options
from shoal_host.terminal.exits import ERROR, advice, exiting_with, one_line
from shoal_host.terminal.output import print_json, print_table

if TYPE_CHECKING:
    from shoal.config import Config
    from shoal.security.identity import TlsIdentity

MAX_CLOCK_SKEW_S: Final = 5.0
"""Clocks that differ by more than this many seconds cause a warning."""
LISTEN_MORE_S: Final = 1.0
"""The discovery check listens for one beacon interval plus this many seconds."""
_NATS_S: Final = 3.0


class Check(NamedTuple):
    """The result of one check: what was observed, and what to do. The field names are the keys of --json."""

    step: str
    result: Literal["ok", "warning", "FAILS"]
    what: str
    do: str = ""


@click.command(
    epilog=examples("shoal doctor", "shoal doctor --config ./shoald.toml --url http://board-1:4589")
)
@click.option(
    "--config",
    metavar="FILE",
    envvar="SHOAL_CONFIG",
    show_envvar=True,
    help="The TOML file of this node, to check its keys, its secret and its connections to other nodes.",
)
@target_options
def doctor(config: str | None, *, target: Target, as_json: bool) -> None:
    """Check address, token, disk, time, discovery, TLS and quorum, and say how to fix what fails.

    To check keys, TLS and NATS too, run it on a node with that node's --config or SHOAL_ variables. The exit code
    is 1 if a check fails or a node has a critical finding, otherwise 0.

    With --json it prints one document: {"ok", "steps": [{"step", "result", "what", "do"}]}.
    """
    rows = asyncio.run(_run_checks(config, target))
    good = all(row.result != "FAILS" for row in rows)
    with exiting_with(0 if good else ERROR):
        if as_json:
            print_json({"ok": good, "steps": [row._asdict() for row in rows]})
        else:
            print_table(("step", "result", "what", "to do"), rows)
            warned = ", but see the warnings" if any(row.result == "warning" for row in rows) else ""
            click.echo(f"no step fails{warned}" if good else "start by fixing the first step that fails")


async def _run_checks(config: str | None, target: Target) -> list[Check]:
    rows: list[Check] = []
    settings, identity = await asyncio.to_thread(_settings, config, rows)
    if settings is not None and settings.mode == "jetstream":
        rows += await _nats(settings)
    async with open_cluster(target) as client:
        responses = await client.query_members(of_any_cluster=True)
        of_cluster = diagnose(responses) if reported_views(responses) else None
        # The responses of the given URLs come first, followed by those of the members that they have named.
        for given in responses[: len(client.urls)]:
            if isinstance(given.error, OutdatedNode):
                rows.append(Check(f"release of {given.url}", "FAILS", str(given.error)))
            elif timeouts.is_late(given.error):  # asking again would only repeat the wait
                rows.append(_unreached(given.url, given.error))
            else:
                rows += await _check_node(client, given.url, of_cluster or ())
        for other in responses:
            if other.url not in client.urls and other.view is not None:
                rows += await _check_member(client, other.url, of_cluster or ())
    found = reported_views(responses)
    if settings is not None and settings.mode == "cluster":
        rows += await _discovery(settings, found)
    if identity is not None:
        rows += await _peer_ports(identity, found, () if settings is None else settings.seeds)
    rows += [Check("HTTPS", "warning", one_line(each.what), each.remedy) for each in plain_http(responses)]
    return rows if of_cluster is None else rows + _quorum(of_cluster)


# -- this machine --------------------------------------------------------------------------------


def _settings(path: str | None, rows: list[Check]) -> tuple[Config | None, TlsIdentity | None]:
    """Load the local node's configuration and keys, and add the results to `rows`. This call blocks.

    Return (None, None) if no cluster node is configured on this machine.
    """
    from shoal.__main__ import read_config
    from shoal.cluster.discovery.discovery import read_secret
    from shoal.security.identity import load_identity

    if path is None and os.environ.get("SHOAL_MODE") not in {"cluster", "jetstream"}:
        return None, None
    try:
        settings = read_config({"config": path}, os.environ)
    except ConfigError as error:
        rows.append(Check("configuration", "FAILS", str(error), "correct that key"))
        return None, None
    rows.append(Check("configuration", "ok", f"mode {settings.mode}, data in {settings.data_dir}"))
    rows += _https(settings)
    if settings.mode != "cluster":
        return settings, None
    try:
        if {"multicast", "mdns"} & set(settings.discovery.methods):
            read_secret(settings.discovery)
        rows.append(Check("secret", "ok", "discovery announcements can be signed"))
    except ConfigError as error:
        rows.append(Check("secret", "FAILS", str(error), "give all nodes of the cluster the same secret"))
    try:
        if settings.tls_dir is None:
            raise ConfigError("tls_dir", "set it to the directory of this node's keys")
        identity = load_identity(settings.tls_dir)
    except ConfigError as error:
        rows.append(Check("keys", "FAILS", str(error), "create keys for this node: shoal ca --help"))
        return settings, None
    rows.append(Check("keys", "ok", f"certificate of {identity.node_id} in {identity.cluster_id}"))
    return settings, identity


def _https(settings: Config) -> list[Check]:
    """If an HTTPS certificate is configured, check that it can be loaded as at node startup. This call blocks."""
    from shoal.http.tls import load_certificate
    from shoal.security.served_files import ServedFiles

    certificate = settings.http.tls_cert
    key = settings.http.tls_key
    # With `auto`, the node writes these files itself when it starts.
    if certificate is None or key is None or settings.http.tls == "auto":
        return []
    certificate, key = ServedFiles(certificate, key, settings.tls_dir).choose()
    try:
        load_certificate(certificate, key)
    except ConfigError as error:
        return [Check("HTTPS", "FAILS", str(error), "correct those files, or the paths to them")]
    return [Check("HTTPS", "ok", f"{certificate} matches its key")]


async def _nats(settings: Config) -> list[Check]:
    """Check NATS as a starting node does, but create nothing."""
    try:
        from shoal.jetstream.connection import connect
        from shoal.jetstream.durability import check_servers
        from shoal.jetstream.guests import refuse_log_of_guests

        connection = await connect(settings, "doctor", _NATS_S)
        try:
            await refuse_log_of_guests(connection, _NATS_S)
            warnings = await check_servers(connection)
        finally:
            await connection.close()
    except NotFound as error:
        remedy = "check cluster_id; the first node to start creates the stream"
        return [Check("NATS", "warning", str(error), remedy)]
    except ShoalError as error:
        found = of_text("nats", "critical", str(error))
        return [Check("NATS", "FAILS", found.what, found.remedy or "correct that key")]
    return _rows("NATS", warnings) or [Check("NATS", "ok", "servers and streams are safe")]


# -- each node ----------------------------------------------------------------------------------


def _unreached(url: str, error: ShoalError | None) -> Check:
    return Check(f"address {url}", "FAILS", str(error), "check the port, and that shoald is running there")


async def _check_node(client: ClusterClient, url: str, of_cluster: Sequence[Finding]) -> list[Check]:
    """Check a node's address, token, disk, clock, readiness and native libraries."""
    try:
        await client.get(url, "/livez")
        rows: list[Check] = [Check(f"address {url}", "ok", "it responds")]
    except ShoalError as error:
        return [_unreached(url, error)]
    sent_s = time.time()
    try:
        reply = await client.get(url, "/v1/health")
    except ShoalError as error:
        return [*rows, Check("token", "FAILS", str(error), advice(error) or "see the log of that node")]
    try:
        health = decode_response(reply.body, Health, url)
    except ShoalError as error:
        return [Check(f"address {url}", "FAILS", str(error), "check the host and the port")]
    rows.append(Check("token", "ok", "it is accepted"))
    rows.append(_disk(health))
    if health.conflict:
        rows.append(_row("identity", of_text("identity-conflict", "critical", health.conflict)))
    # The step "disk" has already reported low space.
    rows += _rows("health", (each for each in health.findings if each.kind != "disk-low"), of_cluster)
    rows += await check_clock(client, url, reply.headers.get("Date", ""), sent_s)
    try:
        await client.get(url, "/readyz")
        rows.append(Check("ready", "ok", "it accepts requests"))
    except ShoalError as error:
        rows.append(Check("ready", "FAILS", str(error), "follow the advice in the node's error message"))
    try:
        info = msgspec.json.decode((await client.get(url, "/v1/info")).body)
    except ShoalError as error:
        return [
            *rows,
            Check("acceleration", "warning", str(error), advice(error) or "see the log of that node"),
        ]
    return [*rows, acceleration(info)]


async def _check_member(client: ClusterClient, url: str, of_cluster: Sequence[Finding]) -> list[Check]:
    """Report the health problems of another cluster member, for example a leader whose archive is full."""
    step = f"health of {url}"
    try:
        return _rows(step, (await client.read(url, "/v1/health", Health)).findings, of_cluster)
    except ShoalError as error:
        return [Check(step, "warning", str(error), advice(error) or "see the log of that node")]


def _rows(step: str, findings: Iterable[Finding], of_cluster: Sequence[Finding] = ()) -> list[Check]:
    """Return a row for each of a node's findings, except those that the step "quorum" shows from `of_cluster`."""
    # That step takes the quorum from the best informed member, so it lacks what only a member that is cut off finds.
    failing = {each.kind for each in of_cluster if each.level == "critical"}
    return [
        _row(step, each)
        for each in findings
        if each.kind not in cluster_findings.KINDS or (each.level == "critical" and each.kind not in failing)
    ]


def _row(step: str, finding: Finding) -> Check:
    # The finding "clock" is about the timestamps that new events get. The step "time" compares the clocks themselves.
    step = "events" if finding.kind == "clock" else step
    what = one_line(finding.what)
    remedy = one_line(finding.remedy)
    if finding.level == "critical":
        return Check(step, "FAILS", what, remedy)
    # A mere note is "ok", unless it is of a kind that the node's health lists under `problems`.
    return Check(
        step, "ok" if finding.level == "info" and finding.kind not in IN_PROBLEMS else "warning", what, remedy
    )


def acceleration(info: dict[str, Any]) -> Check:
    """Report which modules of `shoal.accel` a node runs as native code. The pure Python fallbacks are only slower."""
    modules: dict[str, list[str]] = {}
    for module, implementation in info["acceleration"].items():
        modules.setdefault(implementation, []).append(module)
    seen = "; ".join(
        f"{implementation}: {', '.join(names)}" for implementation, names in sorted(modules.items())
    )
    remedy = (
        "for more speed, install the C extension and leave SHOAL_PURE unset: see "
        "`shoal manual reference/acceleration`"
    )
    return Check("acceleration", "ok", seen, remedy if "python" in modules else "")


def _disk(health: Health) -> Check:
    disk = health.disk
    seen = f"{format_size(disk.available_bytes)} of {format_size(disk.total_bytes)} are free"
    if (days := health.days_until_full) is not None:
        seen += f", enough for about {int(days):,} days" if days >= 2 else ", enough for less than two days"
    if disk.level == "ok":
        return Check("disk", "ok", seen)
    return Check("disk", "warning", seen, "free some space: a full disk refuses appends; reads still work")


async def check_clock(client: ClusterClient, url: str, date: str, here_s: float) -> list[Check]:
    """Compare the time that the node would give a new event with this machine's clock.

    If the node does not report that time, use `date`, the Date header of the node's HTTP response.
    """
    apart_ms = 0
    try:
        view = await client.read(url, "/v1/cluster/time", ClusterTime)
        there, apart_ms, here_s = datetime.fromisoformat(view.time), view.apart_ms, time.time()
    except ShoalError:
        try:
            there = parsedate_to_datetime(date)
        except ValueError:
            return []
    apart_s = there.timestamp() - here_s
    remedy = (
        "synchronise the clocks (NTP) or, without internet access, set the time: shoal cluster time --now"
    )
    if abs(apart_s) > MAX_CLOCK_SKEW_S:
        return [
            Check(
                "time",
                "warning",
                f"the node's time differs from this machine's time by {apart_s:+,.0f} s",
                remedy,
            )
        ]
    if apart_ms > MAX_CLOCK_SKEW_S * 1000:
        return [Check("time", "warning", f"the nodes' times are {apart_ms / 1000:,.0f} s apart", remedy)]
    return [Check("time", "ok", "it agrees with this machine's time")]


# -- connections between nodes --------------------------------------------------------------------


async def _discovery(settings: Config, found: Sequence[Cluster]) -> list[Check]:
    """Check whether the node's configured discovery methods find any peers."""
    from shoal.cluster.discovery.discovery import read_secret
    from shoal_host.commands.boards.discover import listen

    methods = ", ".join(settings.discovery.methods) or "no method"
    try:
        secret = await asyncio.to_thread(read_secret, settings.discovery)
        peers, addresses = await listen(
            settings, secret, settings.discovery.interval_ms / 1000 + LISTEN_MORE_S
        )
    except (ShoalError, OSError) as error:
        return [Check("discovery", "FAILS", str(error), "fix this error, or specify nodes with --seed")]
    discovered = len(peers) + len(addresses)
    if discovered:
        return [Check("discovery", "ok", f"{discovered} found by {methods}")]
    seeds = f"; seeds: {', '.join(settings.seeds)}" if settings.seeds else ""
    what = f"no node is found by {methods}{seeds}"
    # Finding nothing is no failure if seeds can take its place, or if a node has responded over HTTP.
    if settings.seeds or found:
        return [
            Check("discovery", "warning", what, "no action is needed if the other nodes are listed as seeds")
        ]
    remedy = "use one secret, group and port on all nodes and let the switch pass multicast, or use --seed"
    return [Check("discovery", "FAILS", what, remedy)]


async def _peer_ports(identity: TlsIdentity, found: Sequence[Cluster], seeds: Sequence[str]) -> list[Check]:
    """Check that a TLS connection with this node's keys succeeds to the peer port of each member and seed."""
    ports = {
        (member.id, address) for view in found for member in view.members for address in member.addresses
    }
    # A seed's node id is not known, so "" stands for it.
    ports |= {("", seed) for seed in seeds if seed not in {address for _, address in ports}}
    return list(await asyncio.gather(*(_probe(identity, *port) for port in sorted(ports))))


async def _probe(identity: TlsIdentity, node_id: str, address: str) -> Check:
    import ssl

    from shoal.base.address import split_address
    from shoal.peers.wrong_port import http_port_advice
    from shoal.security.certificates import CertificateError, subject_of

    step = f"TLS to {node_id or 'the seed'} at {address}"
    try:
        async with asyncio.timeout(timeouts.LONG.connect_ms / 1000):
            host, port = split_address(address)
            _, writer = await asyncio.open_connection(host, port, ssl=identity.dial, server_hostname="")
        shown = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        abort(writer.transport)
        subject = subject_of(shown)
    except ssl.SSLError as error:
        remedy = (
            await http_port_advice(address)
            or "the peer may belong to another cluster: give it a certificate of this cluster"
        )
        return Check(step, "FAILS", f"no TLS: {error.reason}", remedy)
    except CertificateError as error:
        return Check(step, "FAILS", str(error), "give the peer a certificate of this cluster")
    except (OSError, ValueError) as error:
        what = f"no connection: {str(error) or 'timed out'}"
        # An unreachable seed is only a warning, because the cluster may not need that seed.
        return Check(
            step,
            "FAILS" if node_id else "warning",
            what,
            "check the power, shoald, the firewall and peer_listen",
        )
    if node_id and subject.node_id != node_id:
        remedy = "check whether two nodes share an address, or have swapped names"
        return Check(step, "FAILS", f"{subject.node_id} responds at that address", remedy)
    return Check(step, "ok", "its certificate belongs to this cluster")


def _quorum(findings: Sequence[Finding]) -> list[Check]:
    """Return the warnings and errors that `shoal cluster status` would report, as rows of the doctor's report."""
    # The only note that is kept says that a member could not be checked, so that the report does not seem complete.
    rows = [_row("quorum", each) for each in findings if each.level != "info" or each.kind == NOT_CHECKED]
    return rows or [Check("quorum", "ok", "the cluster accepts writes")]
