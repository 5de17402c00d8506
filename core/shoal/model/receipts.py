"""Receipts, in which a store records how far each output of another store has come.

A receipt is saved in one command with its batch, so every backup has the receipts that fit its events. The id of a
receipt begins with the id of the token that wrote it. So no other token can change it, but a sender with a new token
can still ask for it.

A receipt's id is `TOKEN_ID.SENDER`, where SENDER has 16 hexadecimal digits. For example, a batch that is sent with the
token `ab12` and the header `Shoal-Progress: 00000000000000f3=1:250` saves the receipt `ab12.00000000000000f3` in the
document `receipts/f3`. It says that this output has offered its events through position 250, in round 1.
"""

# An output asks its target for the receipts in order to learn whether the target has lost events, as by a restore, and
# from which position they must be sent again.

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping
from typing import Final, NamedTuple

from shoal.errors import InvalidRequest

PROGRESS: Final = "Shoal-Progress"
"""The request header that asks for a receipt: `SENDER=ROUND:POSITION`."""
RECEIPTS: Final = "Shoal-Receipts"
"""In a request, the ids of receipts. In a response, those that were found or saved: `ID=ROUND:POSITION,...`.

A request with `PROGRESS` repeats the last response's value instead, so that a store which is behind it can refuse.
"""
DOCUMENTS: Final = "receipts/"
"""The receipts are spread over 256 documents with this prefix, so that a batch rewrites only a few of them."""
PER_DOCUMENT: Final = 16
MAX_ASKED: Final = 16

_SENDER: Final = "[0-9a-f]{16}"
_ID: Final = rf"[\w-]{{0,64}}\.{_SENDER}"
_VALUE: Final = "=([0-9]{1,18}):([0-9]{1,18})"
PROGRESS_FORM: Final = f"^({_SENDER}){_VALUE}$"


class Progress(NamedTuple):
    """An output has offered its events through `position`. `round` rises whenever it goes back to earlier ones."""

    round: int
    position: int


def encode_progress(named: Mapping[str, Progress]) -> str:
    """Return the value of a header that has the progress of a sender, or of receipts."""
    return ",".join(f"{name}={each.round}:{each.position}" for name, each in named.items())


def parse_progress(header: str, token_id: str) -> tuple[str, Progress]:
    """Return the id and the content of the receipt that a request asks for. Raises InvalidRequest."""
    if (match := re.fullmatch(PROGRESS_FORM, header)) is None:
        raise InvalidRequest(f"{PROGRESS} must have the form SENDER=ROUND:POSITION", pointer=PROGRESS)
    return f"{token_id}.{match[1]}", Progress(int(match[2]), int(match[3]))


def parse_ids(header: str) -> list[str]:
    """Return the ids of the receipts that a request wants to see. Raises InvalidRequest."""
    ids = header.split(",") if header else []
    if len(ids) > MAX_ASKED or not all(re.fullmatch(_ID, each, re.ASCII) for each in ids):
        raise InvalidRequest(f"{RECEIPTS} must list at most {MAX_ASKED} ids of receipts", pointer=RECEIPTS)
    return ids


def parse_receipts(header: str) -> dict[str, Progress]:
    """Return the receipts in a header. One that is malformed counts as missing, which loses no event."""
    matches = (
        re.fullmatch(f"({_ID}){_VALUE}", each.strip(), re.ASCII) for each in header.split(",")[:MAX_ASKED]
    )
    return {each[1]: Progress(int(each[2]), int(each[3])) for each in matches if each}


def is_behind(found: Mapping[str, Progress], given: Mapping[str, Progress]) -> bool:
    """Return whether a store's receipts are older than those it has given, as after a rollback of its disk."""
    # `found` has the store's receipts now, and `given` those that it returned earlier. Progress compares by round, and
    # then by position. A missing receipt proves nothing, because `with_receipt` may have displaced it.
    return any(found.get(name, each) < each for name, each in given.items())


def document_of(receipt_id: str) -> str:
    """Return the name of the document that holds a receipt."""
    return DOCUMENTS + receipt_id[-2:]


def with_receipt(
    document: Mapping[str, Progress], receipt_id: str, progress: Progress
) -> dict[str, Progress]:
    """Return a document's receipts with this one at the end.

    If the document is full, the token that has most receipts in it loses its oldest. So a flood displaces only itself.
    """
    receipts = {name: each for name, each in document.items() if name != receipt_id} | {receipt_id: progress}
    if len(receipts) > PER_DOCUMENT:
        owned = Counter(name.partition(".")[0] for name in receipts)
        del receipts[max(receipts, key=lambda name: owned[name.partition(".")[0]])]
    return receipts
