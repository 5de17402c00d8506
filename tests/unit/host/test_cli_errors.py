"""Errors of `shoal` are short, are JSON if requested, and refer to what the user typed."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from shoal import errors
from shoal.client.http_request import HttpExchange, HttpRequest
from shoal_host import cli
from shoal_host.arguments.json_text import read_json
from shoal_host.arguments.options import DEFAULT_URL, target_options
from shoal_host.group import main
from shoal_host.local.cluster_layout import free_port
from shoal_host.local.node import require_free
from shoal_host.terminal.exits import advice, visible
from tests.support.fixtures.cli import Recorder, run


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (("read", "s", "--count", "0", "--json"), "usage-error"),
        (("read", "s", "--json", "--nope"), "usage-error"),
        (("nothing", "--json"), "usage-error"),
        (("--nope", "streams", "--json"), "usage-error"),
        (("bench", "--nope", "--json"), "usage-error"),
        (("append", "s", "t", "--json"), "usage-error"),
        (("append", "s", "t", "{", "--json"), "invalid-request"),
        (("up", "--listen", "127.0.0.1:0", "--json"), "config-error"),
    ],
)
def test_with_json_bad_usage_is_a_json_document_too(arguments: tuple[str, ...], code: str) -> None:
    result = run(*arguments)
    assert (result.exit_code, result.stdout) == (2, "")
    error: dict[str, Any] = json.loads(result.stderr)["error"]
    assert (error["code"], error["outcome"], bool(error["detail"])) == (code, "not-applied", True)


@pytest.mark.parametrize(
    ("arguments", "environ", "expected"),
    [
        (["--token-file", "token"], {"SHOAL_TOKEN": "variable"}, "file"),
        (["--token-file", "token", "--token", "option"], {}, "option"),
        ([], {"SHOAL_TOKEN": "variable", "SHOAL_TOKEN_FILE": "token"}, "variable"),
    ],
)
def test_an_option_for_the_token_takes_precedence_over_a_variable(
    arguments, environ, expected, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    Path("token").write_text("file\n")
    command = click.command()(target_options(lambda target, as_json: click.echo(target.token)))
    assert CliRunner().invoke(command, arguments, env=environ).output == f"{expected}\n"


def test_json_after_a_double_dash_is_an_operand() -> None:
    result = run("append", "s", "t", "--", "--json")
    assert result.exit_code == 2
    assert result.stderr.startswith("shoal: DATA is not acceptable as JSON")


def test_with_json_an_os_error_is_a_json_document(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    result = run("tokens", "create", "--role", "read", "--data-dir", str(tmp_path / "file" / "x"), "--json")
    assert result.exit_code in {1, 2}
    assert json.loads(result.stderr)["error"]["detail"]


def test_with_json_a_path_that_is_not_utf8_is_shown_with_escapes() -> None:
    result = run("verify", "--json", "--data-dir", "k\udcfcche")
    assert result.exit_code == 4
    assert "k\udcfcche" in json.loads(result.stderr)["error"]["detail"]


@pytest.mark.parametrize("options", [("--store", "k\udcfcche"), ("--url", "http://k\udcfcche:1")])
def test_an_argument_that_is_not_utf8_is_named(options: tuple[str, str]) -> None:
    result = CliRunner().invoke(main, ["streams", *options], catch_exceptions=False)
    assert result.exit_code == 2
    assert "is not UTF-8: type it in a terminal that uses UTF-8" in result.stderr


def test_ctrl_c_while_the_command_is_still_being_imported_is_quiet(tmp_path: Path) -> None:
    (tmp_path / "click.py").write_text("import signal\nsignal.raise_signal(signal.SIGINT)\n")
    environ = os.environ | {"PYTHONPATH": str(tmp_path)}
    command = [sys.executable, "-m", "shoal_host.cli", "streams"]
    ended = subprocess.run(command, env=environ, capture_output=True, check=False, timeout=60)
    assert (ended.returncode, ended.stdout, ended.stderr) == (130, b"", b"")


@pytest.mark.parametrize("arguments", [("streams",), ("append", "s", "t", "1"), ("up", "--agent")])
def test_a_token_that_cannot_be_sent_is_refused_in_one_line(
    arguments: tuple[str, ...], tmp_path: Path
) -> None:
    port = free_port()
    environ = {"SHOAL_TOKEN": "a\nb", "SHOAL_LISTEN": f"127.0.0.1:{port}", "SHOAL_DATA_DIR": str(tmp_path)}
    result = CliRunner().invoke(main, arguments, env=environ, catch_exceptions=False)
    assert result.exit_code == 2
    assert result.stderr.count("\n") == 1
    assert "cannot be sent" in result.stderr


@pytest.mark.parametrize(
    ("url", "message"),
    [("127.0.0.1:4601", "write http://127.0.0.1:4601"), ("http://a:1,http://b:2", "repeat --url")],
)
def test_an_invalid_url_is_refused_with_the_correction(url: str, message: str) -> None:
    result = run("streams", "--url", url)
    assert result.exit_code == 2
    assert message in result.stderr


@pytest.mark.parametrize("command", ["device", "app"])
@pytest.mark.parametrize(
    ("urls", "message"),
    [
        (["http://127.0.0.1:1", "http://127.0.0.1:2"], "this command is for one board"),
        (["http://127.0.0.1:1 http://127.0.0.1:2"], "is not a node's address"),
        (["http://127.0.0.1:x"], "is not a node's address"),
        (["http://[::1"], "is not a node's address"),
    ],
)
def test_a_command_for_one_board_refuses_anything_but_one_address(command, urls, message):
    result = run(command, "status", *(f"--url={url}" for url in urls))
    assert result.exit_code == 2
    assert message in result.stderr


def test_url_can_be_repeated_as_the_help_describes() -> None:
    assert "Repeat it for members of one cluster" in " ".join(run("streams", "--help").stdout.split())
    store = Recorder()
    run("append", "s", "t", "1", "--url", "http://a:1", "--url", "http://b:2", store=store)
    assert store.targets[0].urls == ("http://a:1", "http://b:2")


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (("read", ""), "STREAM"),
        (("append", "s", "t", "1", "--tag", ""), "--tag"),
        (("append", "s", "", "1"), "TYPE"),
        (("append", "s", "t", "1", "--event-id", ""), "--event-id"),
        (("query", "--type", ""), "--type"),
        (("tail", "--pattern", ""), "--pattern"),
        (("snapshot", "list", ""), "STREAM"),
        (("streams", "--store", ""), "--store"),
    ],
)
def test_an_empty_name_is_refused_with_the_name_of_the_argument(
    arguments: tuple[str, ...], named: str
) -> None:
    result = run(*arguments)
    assert result.exit_code == 2
    assert named in result.stderr
    assert "must not be empty" in result.stderr


@pytest.mark.parametrize("text", ['{"a": 1, "a": 2}', "NaN", "[Infinity]", '"\\ud800"', "1e999"])
@pytest.mark.parametrize(
    "command",
    [
        ("append", "s", "t"),
        ("append", "s", "t", "1", "--metadata"),
        ("snapshot", "save", "s", "0"),
        ("query", "--query"),
    ],
    ids=" ".join,
)
def test_json_is_read_as_strictly_as_over_http(command: tuple[str, ...], text: str) -> None:
    result = run(*command, text)
    assert result.exit_code == 2
    assert "not acceptable as JSON" in result.stderr


@pytest.mark.parametrize("line", [b'{"a": 1, "a": 2}', b'{"event_type": "t", "data": {"a": 1, "a": 2}}'])
def test_lines_are_read_as_strictly(line: bytes) -> None:
    store = Recorder()
    for event_type in (("t", "-"), ("-",)):
        result = run("append", "s", *event_type, store=store, stdin=line)
        assert (result.exit_code, "line 1" in result.stderr) == (2, True)
        assert "the key 'a' occurs twice" in result.stderr
    assert store.appends == []


def test_data_that_is_not_utf8_is_refused() -> None:
    with pytest.raises(errors.InvalidRequest, match="DATA is not acceptable as JSON: not UTF-8"):
        read_json(os.fsdecode(b'"\xff"'), "DATA")


def test_a_port_in_use_suggests_a_make_command_when_run_from_make() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        result = run("up", "--from-make", "--listen", f"127.0.0.1:{port}")
        assert result.exit_code == 2
        assert "make run ARGS='--listen 127.0.0.1:" in result.stderr
        with pytest.raises(errors.ConfigError, match=r"another with --listen 127\.0\.0\.1:"):
            require_free(f"127.0.0.1:{port}")


def test_only_a_missing_subscription_suggests_subscription_list() -> None:
    missing = errors.NotFound("subscription 's' does not exist", subscription="s")
    assert advice(missing) == "`shoal subscription list` lists the subscriptions"
    assert not advice(errors.NotFound("there is no store 's'"))


@pytest.mark.parametrize("option", ["-h", "--help"])
def test_bench_takes_help_as_all_others_do(option: str) -> None:
    result = run("bench", option)
    assert (result.exit_code, "--quick" in result.stdout) == (0, True)


def test_no_two_names_look_alike() -> None:
    names = ["a b", "a\nb", "a\\nb", "a\tb", "a\\\\nb", "a\u2028b", "a\xa0b", "a\x00b", "a\r\nb"]
    shown = [visible(name) for name in names]
    assert len(set(shown)) == len(names)
    assert "".join(shown).isprintable()
    assert visible("käse/1") == "käse/1"


@pytest.mark.parametrize("package", ["click", "rich", "sqlite_utils"])
def test_a_missing_package_of_the_host_extra_is_reported_with_the_install_command(
    monkeypatch: pytest.MonkeyPatch, package: str
) -> None:
    def needing(**_) -> None:
        raise ModuleNotFoundError(f"No module named {package!r}", name=package)

    monkeypatch.setattr("shoal_host.group.main", needing)
    with pytest.raises(SystemExit, match=f'-m pip install .*"{package.replace("_", "-")}>='):
        cli.main()


def test_a_defect_in_an_import_is_not_taken_for_a_missing_package(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "shoal_host.group", None)
    with pytest.raises(ModuleNotFoundError):
        cli.main()


@pytest.mark.parametrize(
    ("url", "connection", "expected"),
    [
        (DEFAULT_URL, "refused", "start a node with `shoal up`"),
        ("https://localhost:4589", "refused", "start a node with `shoal up`"),
        (DEFAULT_URL, "lost", "use https://127.0.0.1:4589"),
        ("https://localhost:4589", "failed", "another member"),
        ("http://127.0.0.1:45890", "refused", "another member"),
        ("http://barn:4589", "refused", "another member"),
        ("https://barn:4589", "lost", "another member"),
    ],
)
def test_shoal_up_is_suggested_only_if_it_would_serve_the_address(
    url: str, connection: str, expected: str
) -> None:
    assert expected in advice(errors.Unreachable(url=url, connection=connection))


async def test_a_closed_connection_is_told_from_a_refused_one() -> None:
    exchange = HttpExchange(None)

    async def failure(url: str) -> errors.Unreachable:
        with pytest.raises(errors.Unreachable) as raised:
            await exchange.send(url, HttpRequest("GET", "/v1/info"), 10_000, 10_000)
        return raised.value

    # An HTTPS server also closes the connection when it gets plain HTTP.
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        lost = await failure(url)
    refused = await failure(url)
    await exchange.close()
    assert lost.facts == {"url": url, "connection": "lost"}
    assert refused.facts == {"url": url, "connection": "refused"}
