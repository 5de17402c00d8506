"""Folds events into one state. A value tagged `Sum` is added to the state's field; any other value replaces it."""

from __future__ import annotations

from shoal.accel.aggregate import finalize
from shoal.base.tagged import Overwrite, Sum
from shoal.model.reads.aggregates import aggregate, foldl, foldr

__all__ = ["Overwrite", "Sum", "aggregate", "finalize", "foldl", "foldr"]
