"""Tests how a node serves the files of its web page. The browser tests are in tests/page."""

from __future__ import annotations

import re
from base64 import b64encode
from hashlib import sha256

from shoal.features.page.files import FILES
from shoal.model.series.flags import FLAGS
from tests.support.fixtures import tokens
from tests.support.fixtures.http_node import running_node

CONTENTS = {path.relative_to(FILES).as_posix(): path.read_bytes() for path in FILES.rglob("*.*")}


def test_the_page_never_parses_text_as_html() -> None:
    everything = b"".join(CONTENTS.values())
    assert re.findall(rb"innerHTML|outerHTML|insertAdjacentHTML|document\.write|DOMParser", everything) == []


def test_the_page_knows_the_names_of_all_flags() -> None:
    (listed,) = re.findall(r"const FLAGS = \[(.*?)\]", CONTENTS["charts/readings.js"].decode(), re.DOTALL)
    assert {*re.findall(r'"(.*?)"', listed)} == FLAGS.keys()


async def test_every_file_is_served_with_its_policy_and_can_be_cached(tmp_path) -> None:
    async with running_node(tmp_path) as node:
        for name, content in CONTENTS.items():
            path = "/" if name == "index.html" else f"/page/{name}"
            reply = await node.call("GET", path, headers={"If-None-Match": '"of an earlier release"'})
            scripts = "script-src 'self'"
            if path == "/":
                (inline,) = re.findall(rb'<script type="module">(.*?)</script>', reply.body, re.DOTALL)
                assert inline.startswith(CONTENTS["recovery.js"])
                scripts += f" 'sha256-{b64encode(sha256(inline).digest()).decode()}'"
            else:
                assert reply.body == content
            policy = set(reply.headers["Content-Security-Policy"].split("; "))
            assert {"default-src 'none'", scripts, "frame-ancestors 'none'"} <= policy
            assert (
                await node.call("GET", path, headers={"If-None-Match": reply.headers["ETag"]})
            ).status == 304


async def test_files_are_compressed_only_for_clients_that_accept_it(tmp_path) -> None:
    async with running_node(tmp_path) as node:
        for accepted, coding in (("br, gzip;q=0.5", "gzip"), ("identity", None), ("gzip;q=0.0", None)):
            reply = await node.call("GET", "/page/main.js", headers={"Accept-Encoding": accepted})
            assert (reply.headers.get("Content-Encoding"), reply.body) == (coding, CONTENTS["main.js"])


async def test_nothing_else_is_served(tmp_path) -> None:
    async with running_node(tmp_path) as node:
        for path in ("/page/none.js", "/page/", "/page/../types.py", "/page/../page/api.js", "/page/%00.js"):
            assert (await node.call("GET", path)).code == "not-found"
        assert (await node.call("POST", "/")).status == 405


async def test_other_sites_may_link_to_the_page_but_not_serve_it_under_their_name(tmp_path) -> None:
    async with running_node(tmp_path) as node:
        assert (await node.call("GET", "/", headers={"Sec-Fetch-Site": "cross-site"})).status == 200
        assert (await node.call("GET", "/", headers={"Host": "other.example"})).code == "forbidden"


async def test_a_node_with_tokens_serves_a_page_that_asks_for_one(tmp_path) -> None:
    await tokens.add(tmp_path, "admin")
    async with running_node(tmp_path) as node:
        assert b" data-needs-token>" in (await node.call("GET", "/", headers={"Host": "barn.local"})).body


async def test_the_page_can_be_switched_off(tmp_path) -> None:
    async with running_node(tmp_path, {"http.page": False}) as node:
        for path in ("/", "/page/main.js"):
            assert (await node.call("GET", path)).code == "not-found"
