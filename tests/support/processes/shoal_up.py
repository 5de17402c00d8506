"""These names are defined in `shoald`."""

from tests.support.processes.shoald import PATIENCE_S, family, gone, line_of, number, up

__all__ = ["PATIENCE_S", "family", "gone", "line_of", "number", "up"]
