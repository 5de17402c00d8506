"""Seeds for the long randomised tests. They are fixed in `make test`, and new in each round of `make soak`."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Any, Final

import pytest

FIRST_SEED: Final = int(os.environ.get("SHOAL_TEST_SEED", "0"))
_PERCENT: Final = int(os.environ.get("SHOAL_TEST_PERCENT", "100"))
"""The size of a round, which `make fixed-soak` may reduce."""


def in_soak(count: int, *, otherwise: int | None = None) -> int:
    """Returns `count` in a round of `make soak`. In `make test`, returns `otherwise` or a quarter of `count`."""
    return max(1, count * _PERCENT // 100) if "SHOAL_TEST_SEED" in os.environ else otherwise or count // 4


def quick_first(values: Iterable[Any]) -> list[Any]:
    """Returns `values` as pytest parameters. `make test` runs only the first, and `make soak` runs the others."""
    first, *others = values
    many = [value if isinstance(value, tuple) else (value,) for value in others]
    return [first, *(pytest.param(*value, marks=pytest.mark.soak) for value in many)]
