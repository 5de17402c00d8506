"""What a follower tells the node about its projection."""

from __future__ import annotations

import re
from typing import Annotated, Final

import msgspec

from shoal.model.reads.selection import Selection
from shoal.types import MAX_VERSION

PROJECTION_NAME: Final = re.compile(r"[\w.-]{1,128}", re.ASCII)
NAME_RULE: Final = "use 1 to 128 letters, digits, `_`, `.` and `-`"

_Position = Annotated[int, msgspec.Meta(ge=0, le=MAX_VERSION)]


class ProjectionReport(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The tables are complete up to `position`.

    The node takes over a lower position than before only if the follower has seen the tables move (`moved`), as in a
    rebuild. `checked` is the position that a check of the tables' events has reached, which is progress too.
    """

    selection: Selection
    position: _Position = 0
    moved: bool = False
    checked: _Position = 0
