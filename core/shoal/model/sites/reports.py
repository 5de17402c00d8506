"""What an output, a *site*, and the store to which it sends, its *centre*, tell each other about the centre's copy."""

from __future__ import annotations

import json
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from shoal.errors import InvalidRequest

SITE: Final = "Shoal-Site"
"""The request header that has a `Report`. It is a JSON array, because a site may pay for every byte."""
REGISTRY: Final = "sites"
"""The name of the private document that lists a store's sites."""

_Id = Annotated[str, Meta(max_length=48)]
_Count = Annotated[int, Meta(ge=0, lt=2**53)]
_Time = Annotated[int, Meta(ge=0, lt=253_402_300_800_000_000)]


class Tally(msgspec.Struct, frozen=True, array_like=True):
    """How far an output has come, and what its target lacks.

    The output has offered `sent` events through `position`, whose event was recorded at `epoch_us` (0 if unknown). Two
    values of `sent` can be compared only if they have the same `count_id`.

    The target has refused the `parked` events. It will never get the `lost` ones, and `gaps` counts the losses whose
    size is unknown. `is_partial` says that the target has only the beginning of an append.
    """

    count_id: _Id
    position: _Count = 0
    epoch_us: _Time = 0
    sent: _Count = 0
    parked: _Count = 0
    lost: _Count = 0
    gaps: _Count = 0
    is_partial: bool = False


class Report(msgspec.Struct, frozen=True, array_like=True):
    """Who sends a request. The first request of a connection has no `tally`, and asks for a `Standing`."""

    prefix: Annotated[str, Meta(max_length=256)]
    origin: _Id
    """An id that the sending store shares with all that were restored from its backups."""
    history: _Id
    branch: _Id
    """A random id, which the output changes when it finds that its disk went back in time or was copied."""
    output: Annotated[str, Meta(max_length=64)]
    output_id: _Id
    """This changes if the output is recreated, which resets its counts."""
    merges: bool = False
    continues: bool = False
    """Whether the output has sent to this address before."""
    has_corrected_times: bool = False
    missing_after_us: _Time | None = None
    """The time after which the site may have lost events with a former store. A restored centre may not know that."""
    run: _Id = ""
    """A random id of the connection."""
    follows: _Id = ""
    """The `run` that the sender expects in its record. Another shows that either end went back, or has a copy."""
    tally: Tally | None = None


class Standing(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a store has on record about the output that connects to it.

    `tally` is the last one that it has got from this history of the sender, with that request's `output_id` and `run`.
    `former` is the last one from an earlier history of the same store. `missing_after_us` is the time of the last event
    from any store that the sender seems to replace.
    """

    tally: Tally | None = None
    output_id: str = ""
    run: str = ""
    former: Tally | None = None
    missing_after_us: int | None = None


_decode_report: Final = msgspec.json.Decoder(Report).decode


def encode_report(report: Report) -> str:
    """Return the value of the header."""
    # Unlike msgspec, `json` escapes what a header cannot hold.
    return json.dumps(msgspec.to_builtins(report), separators=(",", ":"))


def parse_report(header: str) -> Report:
    """Return the report in the header. Raises InvalidRequest."""
    try:
        return _decode_report(header)
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(f"{SITE} is not the report of an output: {error}", pointer=SITE) from None
