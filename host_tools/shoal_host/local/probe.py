"""The health check of a container: `python -m shoal_host.local.probe` exits with 0 if the node beside it is ready."""

from __future__ import annotations

import os
import re
import ssl
import sys
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import Final

from shoal.__main__ import parser, read_config
from shoal.base.address import split_address
from shoal.config import Config
from shoal.errors import ConfigError
from shoal.system.node_files import LOCK_FILE

_TIMEOUT_S: Final = 3


def _options() -> list[str]:
    """Return the command-line options of the running node, or [] if it is not found.

    The node is the process that /proc/locks lists for the data directory's lock file, or else process 1.
    """
    pids = ["1"]
    with suppress(OSError):
        inode = Path(os.environ.get("SHOAL_DATA_DIR", ""), LOCK_FILE).stat().st_ino
        pids[:0] = re.findall(rf"WRITE +(\d+) \w+:\w+:{inode} ", Path("/proc/locks").read_text("ascii"))
    for pid in pids:
        with suppress(OSError):
            words = os.fsdecode(Path("/proc", pid, "cmdline").read_bytes()).split("\0")[:-1]
            for index, word in enumerate(words):
                if Path(word).name in {"shoald", "shoal"}:
                    return words[index + 1 :]
    return []


def _connection(config: Config) -> HTTPConnection:
    host, port = split_address(config.listen)
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)  # noqa: S104 - only compared
    if not config.http.tls_cert:
        return HTTPConnection(host, port, timeout=_TIMEOUT_S)
    # The certificate names the node as its clients see it, and this request carries no secret.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return HTTPSConnection(host, port, timeout=_TIMEOUT_S, context=context)


def problem() -> str | None:
    """Return why the node is not ready, if it is not."""
    try:
        config = read_config(vars(parser().parse_known_args(_options())[0]), os.environ)
        with closing(_connection(config)) as connection:
            connection.request("GET", "/readyz")
            if (response := connection.getresponse()).status == HTTPStatus.OK:
                return None
            return f"the node is not ready: {response.read(1_000).decode(errors='replace')}"
    except (ConfigError, HTTPException, OSError) as error:
        return f"the node does not respond: {error}"


if __name__ == "__main__":
    sys.exit(problem())
