"""A cluster that has certificates says so if its clients use plain HTTP."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from shoal.config import load
from shoal.security.tokens import TokenFile
from tests.support.fixtures.cli import run
from tests.support.processes.shoald import clean_environ, free_port


@pytest.mark.parametrize(
    ("changes", "is_plain"),
    [
        ({}, True),
        ({"listen": "[::1]:4589", "advertise": "barn:80"}, False),
        ({"mode": "single", "tls_dir": None}, False),
        ({"http.tls_cert": "cert.pem", "http.tls_key": "key.pem"}, False),
    ],
)
def test_only_a_cluster_node_that_others_reach_is_concerned(changes, is_plain) -> None:
    values = {"mode": "cluster", "tls_dir": "tls", "listen": "0.0.0.0:4589", "discovery.methods": "none"}
    assert load(values | changes, {}, None).plain_http == is_plain


def reports(scheme: str, environ: dict[str, str]) -> list[str]:
    """Start a node, and return its log and what the two commands print."""
    port = free_port()
    options = f"--listen 0.0.0.0:{port} --advertise localhost:{port} --peer-listen 127.0.0.1:{free_port()}"
    options += " --mode cluster --tls-dir tls --data-dir data --discovery none"
    command = [sys.executable, "-m", "shoal", *options.split()]
    with subprocess.Popen(
        command, env=clean_environ() | environ, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as node:
        try:
            assert "ready" in node.stdout.readline()
            target = (
                "--url",
                f"{scheme}://localhost:{port}",
                "--token-file",
                "token",
                "--ca-file",
                "tls/ca.pem",
            )
            results = [run("cluster", "status", *target), run("doctor", "--json", *target)]
        finally:
            node.terminate()
        log = node.communicate()[1]
    assert [each.exit_code for each in results] == [0, 0], [each.output for each in results]
    assert not [
        row
        for row in json.loads(results[1].stdout)["steps"]
        if "HTTP" in row["what"] and row["step"] != "HTTPS"
    ]
    return [log, *(each.stdout for each in results)]


@pytest.mark.slow
def test_the_log_and_both_commands_warn_until_their_advice_is_followed(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    run("ca", "init", "--cluster-id", "home")
    run("ca", "issue", "barn", "--to", "tls")
    Path("token").write_text(TokenFile(tmp_path / "data").add("admin"))
    (advice,) = {re.search(r"plain HTTP.*?set (\w+)=(\w+)", text).groups() for text in reports("http", {})}
    assert not [text for text in reports("https", dict([advice])) if "plain HTTP" in text]
