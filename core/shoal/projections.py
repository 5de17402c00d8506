"""Tables in a program's own database that `store.project` and `store.follow` compute from events."""

from shoal.errors import OtherRevision
from shoal.store.api.projections.definition import Projection
from shoal.store.api.projections.sqlite_file import sqlite

__all__ = ["OtherRevision", "Projection", "sqlite"]
