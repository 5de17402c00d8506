"""Tests the requirements that a node places on a NATS server, such as its version."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import pytest

from shoal.config import NatsConfig
from shoal.errors import ConfigError
from shoal.jetstream.requirements import check_greeting, check_version

ANONYMOUS = NatsConfig(("nats://a:1",))
KEY = NatsConfig(("nats://a:1",), credentials_file=Path("a.creds"))
PASSWORD = NatsConfig(("nats://me:word@a:1",))


@pytest.mark.parametrize("version", ["2.9.10", "2.12.12", "2.14.2", "2.14.3-RC.1", "1.99.99", "", None, 3])
def test_a_version_that_loses_messages_is_refused(version: object) -> None:
    with pytest.raises(ConfigError, match=r"Upgrade it to 2\.14\.3"):
        check_version("s", version)


@pytest.mark.parametrize("version", ["2.14.3", "2.14.10", "2.15.1+vendor", "2.16.0-dev", "3.0.0"])
def test_later_versions_are_accepted(version: str) -> None:
    check_version("s", version)


@pytest.mark.parametrize(
    ("settings", "dialled", "greeting", "refused"),
    [
        (ANONYMOUS, "localhost", {"host": "127.0.0.1"}, None),
        (ANONYMOUS, "::1", {"host": "::1"}, None),
        (ANONYMOUS, "127.0.0.1", {"host": "0.0.0.0"}, "nats.allow_anonymous"),
        (ANONYMOUS, "a", {"host": "127.0.0.1"}, "nats.allow_anonymous"),  # through a proxy
        (ANONYMOUS, "a", {"tls_required": True}, "nats.allow_anonymous"),
        (KEY, "a", {}, "nats.allow_anonymous"),  # the server requires no login, so the key is unused
        (ANONYMOUS, "a", {"auth_required": True}, "nats.credentials_file"),  # only a system account
        (KEY, "a", {"auth_required": True}, None),
        (PASSWORD, "a", {"auth_required": True}, None),
        (ANONYMOUS, "a", {"tls_verify": True}, None),
        (NatsConfig(allow_anonymous=True), "a", {}, None),
    ],
)
def test_a_server_that_others_can_reach_must_ask_for_credentials(
    settings: NatsConfig, dialled: str, greeting: dict[str, object], refused: str | None
) -> None:
    key = None
    try:
        check_greeting(settings, "s", dialled, {"version": "2.15.1"} | greeting)
    except ConfigError as error:
        key = error.key
    assert key == refused


def test_without_the_extra_the_error_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "nats", None)
    monkeypatch.delitem(sys.modules, "shoal.jetstream")
    with pytest.raises(ConfigError, match=r'pip install "nats-py.* "nkeys'):
        importlib.import_module("shoal.jetstream")
