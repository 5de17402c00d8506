"""These names are defined in `shoald`."""

from tests.support.processes.shoald import running

__all__ = ["running"]
