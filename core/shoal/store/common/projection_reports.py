"""What a follower tells the node about its projection."""

from __future__ import annotations

import re
from typing import Annotated, Final

import msgspec

from shoal.model.reads.selection import Selection
from shoal.types import MAX_VERSION

PROJECTION_NAME: Final = re.compile(r"[A-Za-z0-9_.-]{1,128}")
NAME_RULE: Final = "use 1 to 128 letters, digits, `_`, `.` and `-`"

_Number = Annotated[int, msgspec.Meta(ge=0, le=MAX_VERSION)]


class ProjectionReport(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The tables of `revision` are complete up to `position`.

    The node takes over a lower position, as in a rebuild, or another selection only if the report `is_new`, which means
    that it does not repeat the follower's last one. `checked` is the position that a check of the tables' events has
    reached, which is progress too.
    """

    selection: Selection
    revision: _Number = 0
    position: _Number = 0
    is_new: bool = False
    checked: _Number = 0
