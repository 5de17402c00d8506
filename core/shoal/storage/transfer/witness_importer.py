"""Moved to `shoal.storage.transfer.importer`."""

from shoal.storage.transfer.importer import ManifestOnly, for_a_witness

__all__ = ["ManifestOnly", "for_a_witness"]
