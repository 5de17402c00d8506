"""Runs the shop with simulated customers until Ctrl-C or SIGTERM."""

import argparse
import asyncio
import logging
import signal
import sys
from pathlib import Path

import shoal

from .projection import sales
from .service import running
from .simulation import simulate

log = logging.getLogger("shop")


async def serve(directory: Path, pause_s: float, *, connect: bool, discard_tables: bool) -> None:
    """Run the shop until a signal comes, and then show its sales."""
    opening = shoal.connect(timeout_ms=60_000) if connect else shoal.open(data_dir=directory / "store")
    async with opening as store, running(store, directory, discard_tables=discard_tables) as tables:
        stop = stop_on_signal()
        log.info("The shop is open, with its mails and orders.db in %s. Ctrl-C closes it.", directory)
        await simulate(store, tables, pause_s, stop)
        await store.project(tables)
    for article, quantity, cents in await asyncio.to_thread(sales, tables):
        log.info("Sold so far: %d x %s for %.2f EUR", quantity, article, cents / 100)


def stop_on_signal() -> asyncio.Event:
    """Return an event that Ctrl-C or SIGTERM sets. A second one ends the process, which loses nothing either."""
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()

    def close(number: int, _frame: object) -> None:
        signal.signal(number, signal.SIG_DFL)
        loop.call_soon_threadsafe(log.info, "Closing after this order. Ctrl-C again ends the shop at once.")
        loop.call_soon_threadsafe(stop.set)

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, close)
    return stop


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="shop", description=__doc__)
    parser.add_argument(
        "--data-dir", type=Path, default="shop-data", help="for all files (default: %(default)s)"
    )
    parser.add_argument("--connect", action="store_true", help="keep the events on the nodes in SHOAL_URL")
    parser.add_argument("--pause", type=float, default=1, help="seconds between orders (default: 1)")
    parser.add_argument(
        "--discard-tables",
        action="store_true",
        help="build orders.db again from the events that the store has now",
    )
    arguments = parser.parse_args()
    logging.basicConfig(format="%(message)s")
    for name in ("shop", "shoal.projections"):
        logging.getLogger(name).setLevel(logging.INFO)
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Until the shop is open, there is nothing to finish.
    try:
        asyncio.run(
            serve(
                arguments.data_dir,
                arguments.pause,
                connect=arguments.connect,
                discard_tables=arguments.discard_tables,
            )
        )
    except* (shoal.ShoalError, OSError) as errors:
        error = errors.exceptions[0]
        sys.exit("\n".join([f"The shop has failed: {error}", *getattr(error, "__notes__", ())]))


if __name__ == "__main__":
    main()
