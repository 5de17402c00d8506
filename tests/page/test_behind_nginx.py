"""The manual's configuration for nginx, with a real nginx in front of the page and of the Python client."""

from __future__ import annotations

import re
import shutil
import subprocess

import pytest
from playwright.sync_api import expect

import shoal.sync
from shoal import ANY_VERSION, NewEvent
from shoal.security.tokens import TokenFile
from tests.support.fixtures.page import fill, press
from tests.support.processes.shoald import free_port
from tests.support.waiting import eventually_sync
from tools.manual import DOCS

NGINX = shutil.which("nginx", path="/usr/sbin:/usr/bin")
[LOCATION] = re.findall(r"```nginx\n(.*?)```", (DOCS / "start/questions.md").read_text("utf-8"), re.DOTALL)


@pytest.fixture
def url(own_node, tmp_path):
    port = free_port()
    temporary = (
        f"{kind}_temp_path {tmp_path}/{kind};"
        for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    location = LOCATION.replace("http://127.0.0.1:4589", own_node.url)
    (tmp_path / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {tmp_path}/pid; events {{}}"
        f"http {{ access_log {tmp_path}/access.log; {' '.join(temporary)}"
        f"server {{ listen 127.0.0.1:{port}; {location} }} }}"
    )
    with subprocess.Popen([NGINX, "-e", "stderr", "-c", tmp_path / "nginx.conf"]) as nginx:
        try:
            eventually_sync((tmp_path / "pid").exists)  # nginx writes that file once it listens.
            yield f"http://127.0.0.1:{port}/shoal"
        finally:
            nginx.terminate()


@pytest.mark.skipif(NGINX is None, reason="install nginx")
def test_the_page_and_a_client_work_below_a_path(own_node, url, page, expected_errors, tmp_path) -> None:
    expected_errors.append("401")
    token = TokenFile(own_node.data_dir).add("append")
    eventually_sync(lambda: page.request.get(f"{url}/v1/info").status == 401)
    with shoal.sync.connect(url, token=token) as store:
        store.streams.append("home/attic", ANY_VERSION, [NewEvent("measured", {"celsius": 20.5})])
        page.goto(f"{url}/")
        fill(page, {"Token": token})
        press(page, "Sign in")
        expect(page.locator(".tile")).to_contain_text("20.5")
        store.streams.append("home/attic", ANY_VERSION, [NewEvent("measured", {"celsius": 33.5})])
        expect(page.locator(".tile")).to_contain_text("33.5")
    large = {"expected_version": -1, "events": [{"event_type": "scanned", "data": "x" * 2_000_000}]}
    headers = {"Authorization": f"Bearer {token}"}
    assert page.request.post(f"{url}/v1/streams/scans%2F1", data=large, headers=headers).status == 201
    eventually_sync(lambda: 'append-channel HTTP/1.1" 101' in (tmp_path / "access.log").read_text())
