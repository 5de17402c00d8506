"""Explains the mistake of using an awaited store in a plain `with` statement."""

from __future__ import annotations

from typing import TYPE_CHECKING


class AsyncOnly:
    """A base class for the results of `shoal.open` and `shoal.connect`, which need `async with`."""

    if not TYPE_CHECKING:  # Type checkers must keep reporting a plain `with`.

        def __enter__(self) -> None:
            raise TypeError(
                "shoal.open and shoal.connect need `async with`; "
                "for a plain `with`, use shoal.sync.open or shoal.sync.connect"
            )

        def __exit__(self, *exc: object) -> None:
            """Never runs, but Python calls `__enter__` only if this method exists."""
