"""Tests for the web page's cluster view in JetStream mode, where there is no member list to edit."""

from __future__ import annotations

import subprocess
from contextlib import ExitStack
from uuid import uuid4

import pytest
from playwright.sync_api import expect

from tests.support.processes.shoald import clean_environ, free_port, shoald_command
from tests.support.servers.nats import shared_nats

pytest.importorskip("nats", reason="JETSTREAM IS NOT TESTED: install nats-py")


@pytest.fixture
def url(tmp_path):
    """Start a two-node cluster on JetStream, and yield the URL of one node."""
    options = ("--mode", "jetstream", *shared_nats().options, "--cluster-id", uuid4().hex[:12])
    with ExitStack() as stack:
        for name in ("n1", "n2"):
            listen = f"127.0.0.1:{free_port()}"
            command = shoald_command(tmp_path / name, listen, (*options, "--node-id", name))
            node = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, env=clean_environ()))
            stack.callback(node.kill)
            assert b"ready" in node.stdout.readline()
        yield f"http://{listen}"


def test_the_cluster_view_offers_only_what_works_on_jetstream(url, page) -> None:
    page.goto(f"{url}/#/cluster")
    expect(page.get_by_role("button", name="Make leader")).to_have_count(1)
    assert "This cluster runs on JetStream" in page.locator("body").inner_text()
    for name in ("Remove", "Add a board"):
        expect(page.get_by_role("button", name=name)).to_have_count(0)
