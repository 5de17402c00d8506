"""Checks positions that callers give: none may be after the last position of the store."""

from __future__ import annotations

from shoal.errors import InvalidRequest


def check_reached(position: int, head: int, pointer: str) -> None:
    """Raise InvalidRequest if the position is after `head`, the last position of the store."""
    if position > head:
        raise InvalidRequest(
            f"position {position} is after the store's last one, {head}. If it was given by this store, the store has "
            "been restored to an earlier state since: read again from the beginning, or from a known position",
            pointer=pointer,
            head=head,
        )
