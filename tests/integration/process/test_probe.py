"""The health check of the container finds the node, however that is set up."""

import json
import re
import subprocess
import sys

import pytest

from tests.support import ROOT
from tests.support.fixtures.cli import run
from tests.support.processes.shoald import clean_environ, free_port, shoald_command
from tests.support.waiting import eventually_sync


@pytest.mark.slow
@pytest.mark.parametrize("https", [False, True])
def test_the_check_passes_only_while_the_node_runs(tmp_path, https):
    _, *check = json.loads(
        re.search(r"CMD (\[.*\])", (ROOT / "host_tools/deploy/Containerfile").read_text())[1]
    )
    unused = f"127.0.0.1:{free_port()}"
    environ = clean_environ() | {
        "SHOAL_DATA_DIR": str(tmp_path / "data"),
        "SHOAL_LISTEN": unused,
        "http_proxy": unused,
    }
    if https:
        for arguments in (("init", "--cluster-id", "reef"), ("issue", "pod", "--to", str(tmp_path / "tls"))):
            assert run("ca", *arguments, "--ca-dir", str(tmp_path / "ca")).exit_code == 0
        environ |= {
            f"SHOAL_HTTP_TLS_{part.upper()}": f"{tmp_path}/tls/{part}.pem" for part in ("cert", "key")
        }

    def checked():
        return subprocess.run([sys.executable, *check], env=environ, check=False).returncode

    with subprocess.Popen(shoald_command(tmp_path / "data", f"127.0.0.1:{free_port()}"), env=environ) as node:
        try:
            eventually_sync(checked, lambda code: code == 0 or node.poll() is not None)
            assert node.poll() is None
        finally:
            node.terminate()
    assert checked() == 1
