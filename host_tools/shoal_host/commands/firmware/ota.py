"""`shoal ota`: update the firmware of boards over the network."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import click
from msgspec import structs

from shoal.base import timeouts
from shoal.client.members import is_node_url
from shoal.client.releases import any_release
from shoal.errors import NotFound, ShoalError
from shoal.firmware.device import DeviceStatus
from shoal.firmware.update import UpdateStatus
from shoal.model.machine.feature_levels import LevelStatus
from shoal_host.admin.cluster_client import ClusterClient, with_cluster
from shoal_host.admin.device_client import DeviceClient, with_device
from shoal_host.arguments.amounts import DurationIn
from shoal_host.arguments.options import NAME, Target, target_options, with_store
from shoal_host.ota.board import update_of
from shoal_host.ota.bundles import BundleFile, open_bundle
from shoal_host.ota.goals import Goal
from shoal_host.ota.plan import Plan, interrupt, read_plan
from shoal_host.ota.preflight import overlay_warnings
from shoal_host.ota.rollout import roll_out
from shoal_host.ota.single import SingleUpdate
from shoal_host.ota.survey import device_status
from shoal_host.terminal.exits import UNAVAILABLE, USAGE, Failure, exiting_with, one_line
from shoal_host.terminal.output import note, print_result
from shoal_host.terminal.risks import warn_and_ask


def _describe_update(name: str, update: UpdateStatus) -> str:
    """A sentence with a board's version and the progress of its update."""
    if update.phase == "trying":
        return f"{name} is trying version {update.running.version}. {update.waiting_for}".strip()
    runs = f"{name} runs version {update.running.version}"
    if update.pending is None:
        return (
            f"{runs}."
            if update.previous is None
            else f"{runs}, and can go back to {update.previous.version}."
        )
    if update.phase == "installing":
        return f"{runs}, and has written {update.percent} % of version {update.pending.version}."
    return f"{runs}, and tries version {update.pending.version} after `shoal device reboot`."


_BUNDLE: Final = click.Path(exists=True, dir_okay=False, path_type=Path)
_force: Final = click.option(
    "--force", is_flag=True, help="Install a bundle that has failed on a board before."
)
_yes: Final = click.option(
    "--yes",
    is_flag=True,
    help="Update a board that loses files of its overlay, or that has shoal 0.9 or earlier and cannot fall back.",
)
_allow_outage: Final = click.option(
    "--allow-outage", is_flag=True, help="Restart a board even if its cluster cannot store events meanwhile."
)
_ignore_app: Final = click.option(
    "--ignore-app", is_flag=True, help="Keep the version even if your own program does not run with it."
)
_disable: Final = click.option(
    "--disable",
    multiple=True,
    metavar="INTERFACE",
    help="Let the update turn off this interface of the pin header, such as 1-wire; can be repeated.",
)
_store_url: Final = click.option(
    "--store-url",
    metavar="URL",
    help="The board's usual address. Needed only if --url is a repair port and the usual port is not 4589.",
)


@click.group()
def ota() -> None:
    """Update the firmware of boards over the network.

    The boards have to run shoal's firmware image, and the token needs the role admin.
    """
    click.get_current_context().with_resource(any_release())


@ota.command(epilog="\b\nExamples:\n  shoal ota push build/rpi4.raucb --url https://barn.local:4589\n")
@click.argument("bundle", type=_BUNDLE)
@_force
@_yes
@click.option(
    "--no-reboot",
    is_flag=True,
    help="Install the update without restarting the board. To restart it, run the command again "
    "without this option.",
)
@_allow_outage
@_ignore_app
@_disable
@_store_url
@target_options
def push(
    *,
    bundle: Path,
    force: bool,
    yes: bool,
    no_reboot: bool,
    disable: tuple[str, ...],
    as_json: bool,
    **options: Any,
) -> None:
    """Update one board, and wait for the outcome.

    If this machine knows the version that the board runs, only the difference is sent. The exit code is 1 if the board
    falls back to its previous version.
    """
    if no_reboot and options["ignore_app"]:
        raise Failure(
            "--ignore-app takes effect after the restart: pass it when you push without --no-reboot", USAGE
        )
    update = _single(**options)
    file = open_bundle(bundle)
    accepted = _ask_about_overlays([file], lambda: [with_device(update.target, DeviceClient.status)], yes=yes)
    started_s = time.monotonic()
    found, sent_bytes = asyncio.run(
        update.push(file, force=force, reboot=not no_reboot, yes=yes, disable=disable, accepted=accepted)
    )
    seconds = round(time.monotonic() - started_s, 1)
    _show_board(found, as_json=as_json, sent_bytes=sent_bytes, seconds=seconds)
    if not as_json:
        click.echo(f"That took {seconds:.0f} s, and {sent_bytes:,} bytes were sent.")


@ota.command(epilog="\b\nExamples:\n  shoal ota rollback --url https://barn.local:4589\n")
@_allow_outage
@_ignore_app
@_store_url
@target_options
def rollback(*, as_json: bool, **options: Any) -> None:
    """Restart one board with its previous version, and wait for it."""
    _show_board(asyncio.run(_single(**options).rollback()), as_json=as_json)


def _ask_about_overlays(
    bundles: Sequence[BundleFile], boards: Callable[[], list[DeviceStatus]], *, yes: bool
) -> list[str]:
    """Ask whether boards may lose files of their overlays. Return the warnings that were accepted.

    This happens before the update begins, so that neither a question nor a refusal leaves a rollout open.
    """
    warnings = overlay_warnings(boards(), bundles) if bundles and not yes else []
    warn_and_ask(warnings, "Update anyway?", yes=yes)
    return warnings


def _single(*, target: Target, store_url: str | None, allow_outage: bool, ignore_app: bool) -> SingleUpdate:
    if len(target.urls) != 1:
        raise Failure(
            "this command is for one board: choose one with --url, or use `shoal ota rollout`", USAGE
        )
    if store_url is not None and not is_node_url(store_url):
        raise Failure("--store-url takes a board's address, such as http://board-1:4589", USAGE)
    return SingleUpdate(target, store_url, allow_outage, ignore_app)


@ota.command(epilog="\b\nExamples:\n  shoal ota confirm --url https://barn.local:4589\n")
@target_options
def confirm(*, target: Target, as_json: bool) -> None:
    """Keep a board's newly installed version, without health checks.

    A board normally confirms a new version by itself, once its health checks pass. This command does not activate the
    version's new data formats: `shoal cluster confirm` does that.
    """

    async def keep(client: DeviceClient) -> DeviceStatus:
        await client.change("POST", "/confirm")
        return await client.status()

    _show_board(with_device(target, keep), as_json=as_json)


@ota.command(epilog="\b\nExamples:\n  shoal ota status\n  shoal ota status --logs\n")
@click.option("--logs", is_flag=True, help="Also show the log of each failed update.")
@target_options
def status(*, logs: bool, target: Target, as_json: bool) -> None:
    """Show all members' versions and failures, and the latest rollout."""
    states, stores = with_cluster(target, _query_members)
    errors = [each for each in states.values() if isinstance(each, ShoalError)]
    if len(errors) == len(states):
        raise errors[0]
    boards: list[dict[str, Any]] = []
    lines = []
    for url, state in states.items():
        if isinstance(state, DeviceStatus) and state.update is not None:
            boards.append({"url": url, "name": state.system.name, "update": state.update})
            lines += [
                _describe_update(state.system.name, state.update),
                *_failure_lines(state.update, logs=logs),
            ]
        else:
            why = str(state) if isinstance(state, ShoalError) else "the board cannot use its card for updates"
            boards.append({"url": url, "error": why})
            lines.append(f"{url}: {why}")
    plan = None
    try:
        if stores:
            plan, _ = with_store(replace(target, urls=stores), read_plan)
    except ShoalError as error:
        note(one_line(f"the state of the latest rollout cannot be read: {error}"))
    lines += _plan_lines(plan) if plan else ()
    with exiting_with(0 if all(isinstance(each, NotFound) for each in errors) else UNAVAILABLE):
        print_result({"boards": boards, "rollout": plan}, *lines, as_json=as_json)


async def _query_members(
    cluster: ClusterClient,
) -> tuple[dict[str, DeviceStatus | ShoalError], tuple[str, ...]]:
    """Return each member's device status (or error) by URL, and the URLs at which shoald responded."""
    asked = await cluster.query_members()
    states = await asyncio.gather(*(_usable_status(cluster, each.url) for each in asked))
    return dict(zip((each.url for each in asked), states, strict=True)), tuple(
        each.url for each in asked if each.view
    )


async def _usable_status(cluster: ClusterClient, url: str) -> DeviceStatus | ShoalError:
    """Return a board's status, without a previous version that can no longer read the data."""
    found = await device_status(cluster, url)
    if isinstance(found, DeviceStatus) and found.update and (previous := found.update.previous):
        with suppress(ShoalError):  # a board whose store does not respond allows the rollback too
            level = await cluster.read(url, "/v1/cluster/level", LevelStatus, timeouts.SHORT)
            if previous.feature_level < level.confirmed:
                return structs.replace(found, update=structs.replace(found.update, previous=None))
    return found


def _rollout_options(command: Callable[..., Any]) -> Callable[..., Any]:
    bundles = click.argument("bundles", metavar="[BUNDLE]...", type=_BUNDLE, nargs=-1)
    back_to = click.option(
        "--back-to",
        type=NAME,
        metavar="VERSION",
        help="Go back to the previous version, which the boards still have, instead of installing bundles.",
    )
    watch = click.option(
        "--watch",
        "watch_s",
        type=DurationIn("s", 0, 86_400),
        default=30,
        show_default=True,
        metavar="SECONDS",
        help="How long each updated board must keep running before the next board is updated.",
    )
    return bundles(
        back_to(watch(_force(_yes(_allow_outage(_ignore_app(_disable(target_options(command))))))))
    )


@ota.command(
    epilog="\b\nExamples:\n  shoal ota rollout build/rpi3.raucb build/rpi4.raucb\n  shoal ota rollout --back-to 1.4\n"
)
@_rollout_options
def rollout(**options: Any) -> None:
    """Update a cluster one board at a time, the leader last.

    Pass one BUNDLE for each kind of board. The rollout stops if a board falls back to its previous version.
    """
    _roll_out(resume=False, **options)


@ota.command(epilog="\b\nExamples:\n  shoal ota resume build/rpi4.raucb\n")
@_rollout_options
def resume(**options: Any) -> None:
    """Continue a paused or interrupted rollout, from any machine.

    Pass the same bundles and options again. If another command is still running the rollout, that command stops.
    """
    _roll_out(resume=True, **options)


def _roll_out(
    *,
    bundles: tuple[Path, ...],
    back_to: str | None,
    force: bool,
    yes: bool,
    ignore_app: bool,
    disable: tuple[str, ...],
    as_json: bool,
    **options: Any,
) -> None:
    def boards() -> list[DeviceStatus]:
        states, _ = with_cluster(options["target"], _query_members)
        return [each for each in states.values() if isinstance(each, DeviceStatus)]

    files = [open_bundle(each) for each in bundles]
    accepted = _ask_about_overlays(files, boards, yes=yes)
    goal = Goal(
        files, back_to, force=force, ignore_app=ignore_app, yes=yes, disable=disable, accepted=accepted
    )
    _show_plan(asyncio.run(roll_out(goal=goal, **options)), as_json=as_json)


@ota.command(epilog="\b\nExamples:\n  shoal ota pause\n")
@target_options
def pause(*, target: Target, as_json: bool) -> None:
    """Stop the rollout until `shoal ota resume`."""
    _show_plan(with_store(target, lambda store: interrupt(store, "paused")), as_json=as_json)


@ota.command(epilog="\b\nExamples:\n  shoal ota abort\n")
@target_options
def abort(*, target: Target, as_json: bool) -> None:
    """End the rollout. Boards that were updated keep their new version."""
    _show_plan(with_store(target, lambda store: interrupt(store, "aborted")), as_json=as_json)


def _show_board(found: DeviceStatus, *, as_json: bool, **figures: float) -> None:
    name = found.system.name
    update = update_of(found)
    print_result({"name": name, "update": update, **figures}, _describe_update(name, update), as_json=as_json)


def _show_plan(plan: Plan, *, as_json: bool) -> None:
    print_result(plan, *_plan_lines(plan), as_json=as_json)


def _failure_lines(update: UpdateStatus, *, logs: bool) -> Iterator[str]:
    """Yield lines that describe a board's failed updates, oldest first."""
    for failure in update.failures:
        what = "fell back" if failure.booted else "was not installed"
        banned = " and was banned" if failure.banned else ""
        yield f"  Version {failure.firmware.version} {what}{banned}: {failure.reason}"
        if logs:
            yield from (f"    {line}" for line in failure.log.expandtabs().splitlines())


def _plan_lines(plan: Plan) -> Iterator[str]:
    """Yield lines that describe the progress of a rollout."""
    yield f"Rollout {plan.state}: {plan.goal}"
    if plan.reason:
        yield f"  Reason: {plan.reason}"
    if plan.remaining:
        yield f"  Boards still to update: {', '.join(plan.remaining)}"
    if plan.restart is not None and plan.state != "failed":
        yield f"  The restart of {plan.restart.board} has begun; that board confirms or falls back by itself."
