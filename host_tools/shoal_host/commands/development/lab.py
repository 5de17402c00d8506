"""`shoal lab`: checks what clients observed of its own nodes under faults, or of an owner's boards in a power cut."""

from __future__ import annotations

import secrets
import shutil
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from shoal.base.portable.machine import require_linux
from shoal_host.arguments.amounts import DurationIn
from shoal_host.arguments.options import (
    DIRECTORY,
    Target,
    access_options,
    check_urls,
    chosen_token,
    examples,
    json_option,
)
from shoal_host.terminal.exits import ERROR, INTERRUPTED, UNAVAILABLE, USAGE, Failure, exiting_with, one_line
from shoal_host.terminal.output import note, print_json, print_result, print_table
from shoal_host.terminal.prompts import ask_yes_no
from shoal_host.terminal.signals import run_until_signalled

if TYPE_CHECKING:
    from shoal_host.lab.report import Report


@click.command(
    epilog=examples(
        "shoal lab",
        "shoal lab --nodes 3 --minutes 10 --seed 7",
        "shoal lab --nodes 1 --faults kill,slow-disk --data-dir ./lab --json",
        "shoal lab --jetstream --minutes 5",
        "shoal lab --run 'python billing.py' --run 'python shop.py'",
        "shoal lab --check ./lab/history.ndjson",
        "shoal lab --url http://barn:4589 --minutes 3",
    )
)
@click.option("--nodes", type=click.IntRange(1, 9), default=3, show_default=True, help="Nodes to start.")
@click.option("--jetstream", is_flag=True, help="Keep the log on three NATS servers, which get faults too.")
@click.option(
    "--minutes",
    type=DurationIn("m", 0.05, 1440),
    metavar="MINUTES",
    default=1.0,
    show_default=True,
    help="How long to run.",
)
@click.option(
    "--seed",
    type=click.IntRange(0),
    help="Seed for the faults; reuse it to repeat an earlier run. [default: random, and printed]",
)
@click.option(
    "--faults",
    metavar="LIST",
    default="",
    help="kill,pause,cut,one-way,delay,slow-disk,full-disk,replace,restart,rollback, or some of them. With "
    "--jetstream also wipe,nats-kill,nats-pause,nats-kill-all. [default: all that apply]",
)
@click.option(
    "--run",
    multiple=True,
    metavar="COMMAND",
    help="Run your own program during the faults, with SHOAL_URL naming all nodes; can be repeated.",
)
@click.option(
    "--clients", type=click.IntRange(1, 200), default=8, show_default=True, help="Number of clients."
)
@click.option(
    "--network",
    type=click.Choice(["auto", "namespaces", "proxies"]),
    default="auto",
    show_default=True,
    help="Namespaces need root.",
)
@click.option(
    "--data-dir",
    type=DIRECTORY,
    help="An empty directory for the files, which are kept. [default: a temporary one, kept only after a failure]",
)
@click.option(
    "--check",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Only check the history file of an earlier run.",
)
@click.option(
    "--url",
    multiple=True,
    metavar="URL",
    callback=check_urls,
    help="Test this running node and its cluster while you cut the power; can be repeated. SHOAL_URL is ignored.",
)
@access_options
@click.option("--yes", is_flag=True, help="With --url, do not ask first.")
@json_option
def lab(
    *,
    minutes: float,
    url: tuple[str, ...],
    ca_file: Path | None,
    token_file: Path | None,
    token: str | None,
    yes: bool,
    as_json: bool,
    **of_own_nodes: Any,
) -> None:
    """Run real nodes under faults, and check that the store keeps its promises.

    Nodes are killed, restarted, paused, disconnected in one or both directions, delayed, given slow or full disks, and
    replaced by empty nodes. A follower is rolled back to a copy of its directory. Meanwhile clients of all nodes append
    with expected versions, read with each consistency, and consume subscriptions. Finally all nodes are killed at once
    and restarted. With --jetstream, nodes also lose their data directories, and NATS servers are killed and paused.

    The command then checks the results. No acknowledged event may be lost or stored twice. Versions and positions
    must have no gaps, and reads must be linearizable. Every event must be delivered, and must not be delivered
    again after its consumer acknowledged it. Consumers that are written as in the guide must not end. Every new or
    rolled-back node must catch up, a new one must vote, and none may say that it was removed or its history has forked.

    An ordered consumer sometimes fails, while its parked events are replayed and its streams are shortened. It must get
    each stream in order, and may lose only parked events, unless a disk is full. $retention must record the losses, and
    nothing may stay parked after the last replay. The report counts the failures, replays and removals.

    The shell starts each command of --run once the nodes are ready. The store `main` is empty, and only these programs
    use it. A program may end with exit code 0. Otherwise it must run until the lab stops it and its children, which
    happens before all nodes are killed. The report gives each program's exit code and its log, which is always kept,
    and warns of parked and unprocessed events in their subscriptions.

    The report begins with the verdict. For each fault it then shows which traffic it hit, and the longest time without
    an acknowledgement while it was the only fault. The exit code is 1 if a check fails or a fault hit no traffic. The
    same --seed repeats the faults and clients, but not their exact timing.

    With --url, the command starts no node and injects no fault. It appends to one new stream while you pull the plugs
    of all your boards at once, and then compares each node's copy with what was acknowledged. Make a backup first.
    The exit code is 1 for a loss, and 5 if there is no verdict because a node stays away or behind.
    """
    if url:
        _refuse(tuple(of_own_nodes), "cannot be used with --url, which starts no node and injects no fault")
        target = Target(url, chosen_token(token, token_file), "main", ca_file)
        _test_boards(target, minutes * 60, yes=yes, as_json=as_json)
    else:
        _refuse(("ca_file", "token_file", "token"), "needs --url: this command ignores SHOAL_URL")
        _test_own_nodes(minutes=minutes, as_json=as_json, **of_own_nodes)


def _refuse(names: tuple[str, ...], why: str) -> None:
    for name in names:
        if click.get_current_context().get_parameter_source(name) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"--{name.replace('_', '-')} {why}")


def _test_boards(target: Target, seconds: float, *, yes: bool, as_json: bool) -> None:
    from shoal_host.admin.cluster_client import with_cluster
    from shoal_host.admin.device_client import open_exchange
    from shoal_host.plug_test.nodes import HttpNodes, choose_nodes
    from shoal_host.plug_test.report import describe
    from shoal_host.plug_test.runner import PlugTest

    if not (yes or sys.stdin.isatty()):
        raise click.UsageError("there is no terminal to ask on: make a backup, and then pass --yes")
    urls = choose_nodes(
        len(target.urls), with_cluster(target, lambda it: it.query_members(of_any_cluster=True))
    )
    stream = f"lab-{secrets.token_hex(4)}"
    _log(f"This test appends to the new stream {stream} on {', '.join(urls)}, while you cut the power.")
    _log(f"A bad card can lose all its data, so back up first: shoal backup FILE --url {target.urls[0]}")
    if not (yes or ask_yes_no("Do you have a backup, and want to begin?")):
        raise Failure("nothing was appended", USAGE)  # Exit code 1 would mean a loss.
    test = PlugTest(stream, urls, time.monotonic, _log)

    async def run() -> None:
        async with open_exchange(target.token, target.ca_file) as exchange:
            await test.run(HttpNodes(exchange), seconds)

    # The exit codes by verdict, where "none" means that the test reached no verdict. All others give 0.
    codes = {"lost": ERROR, "none": UNAVAILABLE}
    try:
        run_until_signalled(run())
    except KeyboardInterrupt:
        if not test.has_begun:
            raise
        codes["none"] = INTERRUPTED
    report = test.report()
    with exiting_with(codes.get(report.verdict, 0)):
        print_result(report, *describe(report), as_json=as_json)


def _test_own_nodes(
    *,
    nodes: int,
    jetstream: bool,
    minutes: float,
    seed: int | None,
    faults: str,
    run: tuple[str, ...],
    clients: int,
    network: str,
    data_dir: Path | None,
    check: Path | None,
    as_json: bool,
) -> None:
    require_linux("`shoal lab` without --url")
    from shoal_host.lab import runner
    from shoal_host.lab.recorder import read_lines
    from shoal_host.lab.report import evaluate
    from shoal_host.lab.schedule import choose_kinds

    if check is not None:
        _refuse(("run",), "cannot be used with --check, which starts no node")
        report = evaluate(read_lines(check), history=str(check))
    else:
        wanted = [name.strip() for name in faults.split(",") if name.strip()]
        kinds = choose_kinds(wanted, nodes, jetstream=jetstream)
        directory = data_dir or Path(tempfile.mkdtemp(prefix="shoal-lab-"))
        seed = secrets.randbelow(10**6) if seed is None else seed
        plan = runner.Plan(
            nodes,
            minutes * 60,
            seed,
            kinds,
            directory.absolute(),
            network,  # type: ignore[arg-type]  # Click has checked the choice
            clients,
            kinds_requested=bool(wanted),
            jetstream=jetstream,
            programs=run,
        )
        try:
            report = run_until_signalled(runner.run(plan, _log))
        except BaseException:
            if data_dir is None:
                note(f"shoal: the files of this run are kept in {directory}")
            raise
        if data_dir is None and not report.violations:
            _remove_all_but(directory, {Path(each.log).name for each in report.program_ends})
    with exiting_with(ERROR if report.violations else 0):
        _show(report, as_json=as_json)


def _remove_all_but(directory: Path, kept: set[str]) -> None:
    """Remove all but the files named in `kept` from `directory`. If `kept` is empty, remove the directory too."""
    for path in directory.iterdir() if kept else [directory]:
        if path.is_dir():
            shutil.rmtree(path)
        elif path.name not in kept:
            path.unlink()


def _log(what: str) -> None:
    note(one_line(what))


def _gap(gap_ms: int) -> str:
    """Format a gap. There is none for a fault that occurred only together with another."""
    return f"{gap_ms} ms" if gap_ms else "-"


def _show(report: Report, *, as_json: bool) -> None:
    from shoal_host.lab.report import describe_programs, describe_replacements, fields, verdict
    from shoal_host.lab.round_counts import describe_rounds

    if as_json:
        print_json(fields(report))
        return
    for line in verdict(report) + describe_programs(report):
        click.echo(one_line(line))
    for violation in report.violations:
        click.echo("\n    ".join(map(one_line, f"WRONG: {violation}".splitlines())))
    click.echo()
    print_table(
        ("fault", "times", "operations", "acked", "acked during the fault", "longest gap"),
        [
            (row.fault, row.times, row.operations, row.acked, row.acked_during, _gap(row.longest_gap_ms))
            for row in report.faults
        ],
    )
    elections = "" if report.elections is None else f", {report.elections} elections"
    click.echo(
        f"seed {report.seed}, {report.nodes} nodes, network {report.network}: "
        f"{report.operations:,} operations, {report.events:,} events at the end{elections}"
    )
    click.echo(describe_replacements(report))
    for line in describe_rounds(report.ordered) if report.ordered else ():
        click.echo(line)
    if Path(report.history).exists():
        click.echo(f"history: {report.history}")
