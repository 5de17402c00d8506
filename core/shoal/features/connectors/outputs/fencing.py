"""Fencing tokens, with which one run of an output shuts all earlier runs out of its target, another shoal.

A target knows nothing about fencing. It only stores receipts, and refuses a request that names a higher receipt than it
has. So a token is stored as the round of a second receipt, under the sender's reversed name, and tokens count *down*.
Once a run has stored its token, an earlier run names a higher one, and is refused. Only this module knows all that.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from shoal.model.receipts import Progress

_BEFORE_FIRST_TOKEN: Final = 10**18
"""A round has at most 18 digits. With steps of up to 2**28, the tokens last for about 7 billion runs."""
_STEP_DIGITS: Final = 7


class Fence(NamedTuple):
    """Only the run that has `token` may write under the name `sender`."""

    sender: str
    token: int

    @classmethod
    def guarding(cls, receipt_id: str, receipts: Mapping[str, Progress]) -> Fence | None:
        """Return the fence of the sender who has written `receipt_id`, if it is among a target's `receipts`."""
        found = receipts.get(fence_id(receipt_id))
        return None if found is None else cls(receipt_id.partition(".")[2], found.round)

    def as_receipt(self) -> tuple[str, Progress]:
        """Return the name and the content of the receipt that stores this fence."""
        return self.sender[::-1], Progress(round=self.token, position=0)


def fence_id(receipt_id: str) -> str:
    """Return the id under which a target has the fence that guards a receipt."""
    access_token_id, _, sender = receipt_id.partition(".")
    return f"{access_token_id}.{sender[::-1]}"


def latest_token(tokens: Iterable[int]) -> int:
    """Return the token that was drawn last."""
    return min(tokens)


def next_token(earlier: Iterable[int], random_hex: str) -> int:
    """Draw a token that follows all `earlier` ones. It is random, so that two copies of a disk draw different ones."""
    step = 1 + int(random_hex[:_STEP_DIGITS], 16)
    return min(earlier, default=_BEFORE_FIRST_TOKEN) - step
