"""Moved to shoal.store.documents."""

from shoal.store.documents import RevisedDocuments, Revision

__all__ = ["RevisedDocuments", "Revision"]
