"""The page over HTTPS, in a Chromium that trusts the authority of `shoal ca` and checks every certificate."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from playwright.sync_api import Error, expect

from shoal.security.authority import create_authority
from tests.support.fixtures.cli import run
from tests.support.processes.shoald import clean_environ, free_port, shoald_command
from tests.support.waiting import equal_to, eventually_sync

CLUSTER = ("--mode", "cluster", "--peer-listen", "127.0.0.1:0", "--discovery", "none")


@pytest.fixture
def stack(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with ExitStack() as made:
        yield made


def ca(command: str) -> str:
    result = run("ca", *command.split())
    assert result.exit_code == 0, result.stderr
    return result.stdout


def spawn(stack, *command: str):
    """Start a server, and return its process and the first line that it prints."""
    environ = clean_environ() | {"SHOAL_HTTP_TLS": "cluster"}
    process = stack.enter_context(subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, text=True))
    stack.callback(process.kill)
    return process, process.stdout.readline()


def start_node(stack, *options: str):
    address = f"127.0.0.1:{free_port()}"
    process, _ = spawn(stack, *shoald_command(Path("data"), address, ("--tls-dir", "tls", *options)))
    return process, f"https://{address}/"


@pytest.fixture
def trusting(browser, browser_program, stack, tmp_path):
    """Returns a function that opens a tab in a new Chromium, whose user has imported the given authority, if any."""
    certutil = shutil.which("certutil")
    assert certutil, "this test needs certutil (Debian: apt install libnss3-tools)"

    def open_tab(ca_file: str | None = "shoal-ca/https-ca.pem"):
        database = tmp_path / ".pki" / "nssdb"
        database.mkdir(parents=True, exist_ok=True)
        if ca_file:
            add = ("-d", f"sql:{database}", "-A", "-t", "C,,", "-n", "shoal", "-i", ca_file)
            subprocess.run([certutil, *add], check=True, stdin=subprocess.DEVNULL)
        environ = {**os.environ, "HOME": str(tmp_path)}
        launched = browser.browser_type.launch(executable_path=browser_program, env=environ)
        return stack.enter_context(launched).new_page()

    return open_tab


def assert_opens(tab, url: str) -> None:
    tab.goto(url)
    expect(tab.get_by_role("link", name="Events", exact=True)).to_be_visible()
    assert tab.evaluate("fetch('/v1/info').then(response => response.status)") == 200


@pytest.mark.parametrize("options", [(), CLUSTER], ids=["single", "cluster"])
def test_the_page_opens_once_the_authority_is_trusted(stack, trusting, options) -> None:
    ca("init --cluster-id home")
    ca("issue board-1 --to tls")
    _, url = start_node(stack, *options)
    with pytest.raises(Error, match="ERR_CERT_AUTHORITY_INVALID"):
        trusting(None).goto(url)
    tab = trusting()
    assert_opens(tab, url)
    assert_opens(tab, url.replace("127.0.0.1", "localhost"))


def test_the_page_of_a_node_that_used_a_join_token_opens(stack, trusting) -> None:
    ca("init --cluster-id home")
    _, line = spawn(
        stack, sys.executable, "-m", "shoal_host.cli", "ca", "serve", "--listen", "127.0.0.1:0", "--json"
    )
    Path("token").write_text(ca("join-tokens create board-1"))
    joining = ("--join-token-file", "token", "--seed", json.loads(line)["listen"], "--node-id", "board-1")
    _, url = start_node(stack, *CLUSTER, *joining, "--bootstrap-expect", "1")
    assert_opens(trusting(), url)


def test_a_running_node_gets_a_certificate_for_browsers_and_follows_a_rotation(stack, trusting) -> None:
    create_authority(Path("shoal-ca"), "home")
    ca("issue board-1 --to tls")
    node, url = start_node(stack)
    with pytest.raises(Error, match=r"ERR_SSL|ERR_CONNECTION_(CLOSED|RESET)"):
        trusting(None).goto(url)

    def reload(ca_file: str) -> None:
        node.send_signal(signal.SIGHUP)
        curl = ("curl", "-s", "--fail", "--cacert", ca_file, f"{url}livez")
        eventually_sync(
            lambda: subprocess.run(curl, capture_output=True, check=False).returncode, equal_to(0)
        )

    ca("issue board-1 --to tls --browsers")
    reload("shoal-ca/https-ca.pem")
    assert_opens(trusting(), url)
    ca("rotate begin")
    tab = trusting()
    assert_opens(tab, url)
    for command in ("rotate switch", "issue board-1 --to tls", "rotate finish"):
        ca(command)
    reload("shoal-ca/ca.pem")
    assert_opens(tab.context.browser.new_page(), url)
