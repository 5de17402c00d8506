"""Lets `argparse` refuse an option that takes one value and is given twice. It would silently use the last value."""

from __future__ import annotations

import argparse
from typing import Any


class Once(argparse.Action):
    """The action of such an option. Its parser serves for one command line."""

    _is_given = False

    def __call__(
        self,
        _parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: Any,
        _option: str | None = None,
    ) -> None:
        if self._is_given:
            raise argparse.ArgumentError(self, "it takes one value, so give it only once")
        self._is_given = True
        setattr(namespace, self.dest, values)
