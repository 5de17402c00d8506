"""Folds events into one state in the caller's process; the tags `Sum` and `Overwrite` say how fields are combined."""

from __future__ import annotations

from shoal.base.tagged import Overwrite, Sum
from shoal.model.reads.aggregates import aggregate, finalize, foldl, foldr

__all__ = ["Overwrite", "Sum", "aggregate", "finalize", "foldl", "foldr"]
