"""The story of a second site that is made from a copy of a card, for a centre of any release."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from shoal.storage.transfer.backup_file import BackupFile
from tests.support.fakes.output_target import until_status
from tests.support.fixtures.http_node import HttpNode
from tests.support.sites import Board, readings

WAYS = ["stopped, original first", "stopped, copy first", "running, original first", "running, copy first"]


async def copy_and_restore(
    barn: Board, shed: Board, centre: HttpNode, restore: Callable[[BackupFile], Awaitable[HttpNode]], way: str
) -> None:
    """Copy the barn's card for the shed, and check that both refill each of the centre's backups exactly."""
    await barn.send_to(centre)
    await barn.measure(0, stream="barn")
    if way.startswith("stopped"):
        await barn.aclose()
    await barn.copy_to(shed)
    sites, backups = {"barn": barn, "shed": shed}, []
    sent: dict[str, list[int]] = {"barn": [0], "shed": []}
    order = ["shed", "barn"] if way.endswith("copy first") else ["barn", "shed"]
    for turn, (name, count) in enumerate(zip(order * 2, (9, 2, 1, 20), strict=True)):
        if turn < 2 and (name == "shed" or way.startswith("stopped")):
            await until_status((await sites[name].restart()).http, state="running")
        values = range(len(sent[name]), len(sent[name]) + count)
        await sites[name].measure(*values, stream=name)
        sent[name] += values
        backups.append(await barn.back_up(centre))
    for backup in reversed(backups):
        centre = await restore(backup)
        for name in order:
            before = len(await readings(centre, name))
            status = await sites[name].send_to(centre)
            assert await readings(centre, name) == sent[name]
            assert status["warnings"] == []
            assert status["transferred"] == len(sent[name]) - before
