"""The settings that `shoal cluster invite` and `join` leave in a data directory, beside the member's keys.

They lie with the data, so that a member stays one however it is started, and nobody has to edit a setting.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, Final

import msgspec

from shoal.config import CONFIGURATION, Config
from shoal.errors import ConfigError
from shoal.security.served_files import ServedFiles
from shoal.system.node_files import MEMBER_DIR

SETTINGS_FILE: Final = "settings.json"
"""Maps keys of the configuration to defaults."""
SECRET_FILE: Final = "discovery-secret"  # noqa: S105 - a file's name


def with_member_settings(given: dict[str, Any]) -> dict[str, Any]:
    """Complete the `given` values with those in their data directory, if it has any. Blocks. Raises ConfigError."""
    directory = given.get("data_dir", Config().data_dir) / MEMBER_DIR
    is_auto = given.get("http.tls") == "auto"
    if not os.path.isdir(directory):  # noqa: PTH112 - never raises; the node reports an unusable data directory
        # Members that were set up by hand have the cluster's authority in common, and not one of their own.
        return given | {"http.tls": "cluster"} if is_auto and "tls_dir" in given else given
    values = _defaults(directory / SETTINGS_FILE)
    # Only a board that has joined has seeds. It serves HTTPS as its cluster does, however it was installed.
    if is_auto and "seeds" in values:
        given = {key: value for key, value in given.items() if key != "http.tls"}
    if "discovery.secret" not in given and (directory / SECRET_FILE).exists():
        values["discovery.secret_file"] = directory / SECRET_FILE
    # `tls_dir` is about to be replaced by the member's directory. A given one has supplied the certificate for HTTPS if
    # the node ran alone, or if `http.tls` said so.
    given_tls_dir = given.get("tls_dir", directory)
    had_https = given_tls_dir != directory and (
        given.get("mode") != "cluster" or given.get("http.tls") == "cluster"
    )
    # Keep serving that certificate, because clients trust it. The exception is a node that has joined a cluster with
    # HTTPS, whose invitation has set `http.tls`. `choose` prefers the certificate for browsers, if there is one.
    if had_https and "http.tls" not in values:
        served = ServedFiles(given_tls_dir / "cert.pem", given_tls_dir / "key.pem", given_tls_dir).choose()
        values["http.tls_cert"], values["http.tls_key"] = served
    # The member's certificate names the node and the cluster, so any given ids are cleared.
    certified = {"tls_dir": directory, "node_id": None, "cluster_id": None}
    # Later values win. With a `bootstrap_expect` of 0, an empty node waits to be added instead of forming a cluster.
    return values | given | certified | {"mode": "cluster", "bootstrap_expect": 0}


def _defaults(file: Path) -> dict[str, Any]:
    try:
        stored = msgspec.json.decode(file.read_bytes(), type=dict[str, Any])
        return {key.path: key.convert(stored[key.path]) for key in CONFIGURATION if key.path in stored}
    except (OSError, ValueError, msgspec.MsgspecError) as error:
        raise ConfigError(
            "data_dir", f"{file} cannot be used: {error}. Repair it, or copy it from another member"
        ) from error
