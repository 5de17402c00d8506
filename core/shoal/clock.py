"""A public alias of `shoal.base.clock`, for programs that supply their own clock or patch the module's functions."""

import sys
from typing import TYPE_CHECKING

from shoal.base import clock

if TYPE_CHECKING:
    from shoal.base.clock import *  # noqa: F403 - for type checkers, which ignore the `sys.modules` alias below

sys.modules[__name__] = clock
