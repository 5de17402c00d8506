"""Folds events into one state in the caller's process.

A value tagged with `Sum` is added to the field's current value. Any other value, with or without the tag `Overwrite`,
replaces the current value.
"""

from __future__ import annotations

from shoal.base.tagged import Overwrite, Sum
from shoal.model.reads.aggregates import aggregate, finalize, foldl, foldr

__all__ = ["Overwrite", "Sum", "aggregate", "finalize", "foldl", "foldr"]
