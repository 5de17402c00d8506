"""Runs the shop with simulated customers until Ctrl-C or SIGTERM."""

import argparse
import asyncio
import logging
import signal
import sys
from contextlib import suppress
from pathlib import Path

import shoal

from .service import running
from .simulation import simulate

log = logging.getLogger("shop")


async def serve(directory: Path, pause_s: float, *, connect: bool) -> None:
    """Run the shop until a signal comes, and then show its sales."""
    opening = shoal.connect(timeout_ms=60_000) if connect else shoal.open(data_dir=directory / "store")
    async with opening as store, running(store, directory) as projection:
        simulating = asyncio.create_task(simulate(store, projection, pause_s))
        cancel_on_signal(simulating)
        log.info("The shop is open, with its mails and orders.db in %s. Ctrl-C closes it.", directory)
        with suppress(asyncio.CancelledError):
            await simulating
    for article, quantity, cents in projection.sales():
        log.info("Sold so far: %d x %s for %.2f EUR", quantity, article, cents / 100)


def cancel_on_signal(task: asyncio.Task[None]) -> None:
    """Let Ctrl-C or SIGTERM cancel `task`. A second one ends the process at once, which loses nothing either."""

    def cancel(number: int, _frame: object) -> None:
        signal.signal(number, signal.SIG_DFL)
        task.get_loop().call_soon_threadsafe(task.cancel)

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, cancel)


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="shop", description=__doc__)
    parser.add_argument(
        "--data-dir", type=Path, default="shop-data", help="for all files (default: %(default)s)"
    )
    parser.add_argument("--connect", action="store_true", help="keep the events on the nodes in SHOAL_URL")
    parser.add_argument("--pause", type=float, default=1, help="seconds between orders (default: 1)")
    arguments = parser.parse_args()
    logging.basicConfig(format="%(message)s")
    log.setLevel(logging.INFO)
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Until the shop is open, there is nothing to finish.
    try:
        asyncio.run(serve(arguments.data_dir, arguments.pause, connect=arguments.connect))
    except* (shoal.ShoalError, OSError) as errors:
        error = errors.exceptions[0]
        sys.exit("\n".join([f"The shop has failed: {error}", *getattr(error, "__notes__", ())]))


if __name__ == "__main__":
    main()
