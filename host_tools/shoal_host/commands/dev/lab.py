"""`shoal lab`: runs real nodes under faults and checks what the clients observed."""

from __future__ import annotations

import secrets
import shutil
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import click

from shoal.base.portable.machine import require_linux
from shoal_host.arguments.options import DIRECTORY, examples, json_option
from shoal_host.terminal.exits import ERROR, exiting_with, one_line
from shoal_host.terminal.output import note, print_json, print_table
from shoal_host.terminal.signals import run_until_signalled

if TYPE_CHECKING:
    from shoal_host.lab.report import Report


@click.command(
    epilog=examples(
        "shoal lab",
        "shoal lab --nodes 3 --minutes 10 --seed 7",
        "shoal lab --nodes 1 --faults kill,slow-disk --data-dir ./lab --json",
        "shoal lab --jetstream --minutes 5",
        "shoal lab --check ./lab/history.ndjson",
    )
)
@click.option("--nodes", type=click.IntRange(1, 9), default=3, show_default=True, help="Nodes to start.")
@click.option("--jetstream", is_flag=True, help="Keep the log on three NATS servers, which get faults too.")
@click.option(
    "--minutes", type=click.FloatRange(0.05, 1440), default=1.0, show_default=True, help="How long to run."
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
    help="kill,pause,cut,one-way,delay,slow-disk,full-disk,replace, or some of them. With --jetstream also "
    "wipe,nats-kill,nats-pause,nats-kill-all. [default: all that apply]",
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
@json_option
def lab(
    *,
    nodes: int,
    jetstream: bool,
    minutes: float,
    seed: int | None,
    faults: str,
    clients: int,
    network: str,
    data_dir: Path | None,
    check: Path | None,
    as_json: bool,
) -> None:
    """Run real nodes under faults, and check that the store keeps its promises.

    Nodes are killed, paused, disconnected in one or both directions, delayed, given slow or full disks, and replaced
    by empty nodes. Meanwhile clients of all nodes append with expected versions, read with each consistency, and
    consume a subscription. Finally all nodes are killed at once and restarted. With --jetstream, nodes also lose
    their data directories, and NATS servers are killed and paused.

    The command then checks the results. No acknowledged event may be lost or stored twice. Versions and positions
    must have no gaps, and reads must be linearizable. Every event must be delivered, and must not be delivered
    again after its consumer acknowledged it. Every new node must catch up and vote, and no member may say that it was
    removed.

    For each fault the report shows how often it was injected, which traffic it hit, and the longest time without an
    acknowledgement. That time ignores periods with two faults at once. The exit code is 1 if a check fails or a fault
    hit no traffic. The same --seed repeats the faults and clients, but not their exact timing.
    """
    require_linux("`shoal lab`")
    from shoal_host.lab.recorder import read_lines
    from shoal_host.lab.report import evaluate
    from shoal_host.lab.runner import Plan, run
    from shoal_host.lab.schedule import choose_kinds

    if check is not None:
        report = evaluate(read_lines(check), history=str(check))
    else:
        wanted = [name.strip() for name in faults.split(",") if name.strip()]
        kinds = choose_kinds(wanted, nodes, jetstream=jetstream)
        directory = data_dir or Path(tempfile.mkdtemp(prefix="shoal-lab-"))
        seed = secrets.randbelow(10**6) if seed is None else seed
        plan = Plan(
            nodes,
            minutes * 60,
            seed,
            kinds,
            directory.absolute(),
            network,  # type: ignore[arg-type]  # Click has checked the choice
            clients,
            kinds_requested=bool(wanted),
            jetstream=jetstream,
        )
        try:
            report = run_until_signalled(run(plan, _log))
        except BaseException:
            if data_dir is None:
                note(f"shoal: the files of this run are kept in {directory}")
            raise
        if data_dir is None and not report.violations:
            shutil.rmtree(directory)
    with exiting_with(ERROR if report.violations else 0):
        _show(report, as_json=as_json)


def _log(what: str) -> None:
    note(one_line(what))


def _show(report: Report, *, as_json: bool) -> None:
    from shoal_host.lab.report import describe_replacements, fields

    if as_json:
        print_json(fields(report))
        return
    elections = "" if report.elections is None else f", {report.elections} elections"
    click.echo(
        f"seed {report.seed}, {report.nodes} nodes, {report.seconds:g} s, network {report.network}: "
        f"{report.operations:,} operations, {report.acked:,} appends acknowledged, "
        f"{report.events:,} events at the end{elections}"
    )
    print_table(
        ("fault", "times", "operations", "acked", "acked during the fault", "longest gap"),
        [
            (row.fault, row.times, row.operations, row.acked, row.acked_during, f"{row.longest_gap_ms} ms")
            for row in report.faults
        ],
    )
    print_table(("outcome", "operations"), sorted(report.outcomes.items()))
    click.echo(describe_replacements(report))
    for violation in report.violations:
        click.echo(one_line(f"WRONG: {violation}"))
    click.echo(f"{len(report.violations)} violations" if report.violations else "no violations")
    if Path(report.history).exists():
        click.echo(f"history: {report.history}")
