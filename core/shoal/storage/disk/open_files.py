"""Moved to `shoal.storage.disk.files`."""

from shoal.storage.disk.files import FILES_A_STORE, OTHER_FILES, allow_files, stores_that_fit

__all__ = ["FILES_A_STORE", "OTHER_FILES", "allow_files", "stores_that_fit"]
