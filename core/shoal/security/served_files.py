"""Chooses the files with which a node serves HTTPS. A node without certificates imports this too, so it is light."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final, NamedTuple

HTTPS_FILE: Final = "https.pem"
"""A node's certificate for browsers, followed by its key. They share a file so that they are replaced together."""


class ServedFiles(NamedTuple):
    """The configured certificate and key, and the node's key directory if it has one."""

    certificate: Path
    key: Path
    tls_dir: Path | None = None

    @property
    def candidates(self) -> tuple[Path, ...]:
        """All files whose change may change what is served."""
        return (self.certificate, self.key, *self._preferred())

    def choose(self) -> tuple[Path, Path]:
        """Return the files of the certificate and the key to serve now. Blocks."""
        for file in self._preferred():
            if os.path.exists(file):  # noqa: PTH110 - never raises, so that loading reports a permission error
                return file, file
        return self.certificate, self.key

    def _preferred(self) -> tuple[Path, ...]:
        """`https.pem` takes the place of the node's certificate for peers, and of no other."""
        own = self.tls_dir
        if own is not None and (self.certificate, self.key) == (own / "cert.pem", own / "key.pem"):
            return (own / HTTPS_FILE,)
        return ()
