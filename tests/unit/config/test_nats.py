"""The configuration of the mode `jetstream`."""

from __future__ import annotations

import random
from urllib.parse import urlsplit

import pytest

from shoal.__main__ import parser, read_config
from shoal.config import load
from shoal.errors import ConfigError

MODE = {"mode": "jetstream", "nats.servers": "a"}


def test_nodes_without_a_cluster_id_share_one_log() -> None:
    assert load(MODE, {}, None).cluster_id == "default"
    assert load(MODE, {"SHOAL_CLUSTER_ID": "east"}, None).cluster_id == "east"


@pytest.mark.parametrize(
    ("given", "key"),
    [
        ({"nats.servers": None}, "nats.servers"),
        ({"mode": "single"}, "nats.servers"),
        ({"cluster_id": "a.b"}, "cluster_id"),
        ({"nats.replicas": 2}, "nats.replicas"),
        ({"nats.cert_file": "c.pem"}, "nats.key_file"),
        ({"nats.sync_interval": "2m"}, "nats.sync_interval"),
        ({"nats.domain": "a.>"}, "nats.domain"),
        ({"seeds": "b:4590"}, "seeds"),
        ({"limits.body_bytes": 2**29}, "limits.body_bytes"),
    ],
)
def test_what_cannot_work_is_refused(given: dict[str, object], key: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load(MODE | given, {}, None)
    assert caught.value.key == key


@pytest.mark.parametrize(
    "url",
    [
        "ws://me:hunter2@a",
        "nats://me:hunter2@a:0",
        "nats://me:hunter2@a:port",
        "nats://me:hunter2/x@a",
        "nats://me:hunter2@x@a",
        "nats://hunter2,x@a",
        "nats://me:hunter2@a,nats://me:other@b",
        "nats://me:hunter2@[1.2.3]",
    ],
)
@pytest.mark.parametrize("variable", ["SHOAL_NATS_SERVERS", "SHOAL_NATS_MONITOR_URLS"])
def test_an_error_does_not_repeat_a_password(url: str, variable: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load({"mode": "jetstream"}, {"SHOAL_NATS_SERVERS": "a", variable: url}, None)
    assert "hunter2" not in str(caught.value)


def test_a_printed_configuration_has_no_password_or_token() -> None:
    for login in ("me:hunter2", "hunter2"):
        config = load(MODE | {"nats.servers": f"TLS://{login}@a/,[::1]:5"}, {}, None)
        assert config.nats.addresses == ("tls://a:4222", "nats://[::1]:5")
        assert "hunter2" not in repr(config)


def test_arbitrary_text_is_refused_or_gives_urls_that_can_be_dialled() -> None:
    choose = random.Random(1)
    pieces = ["nats://", "tls://", "a", "1", "::1", ":", "@", ",", "[", "]", "/", "%", ".", "é", " ", "none"]
    accepted = 0
    for _ in range(2000):
        text = "".join(choose.choices(pieces, k=choose.randint(1, 6)))
        try:
            nats = load(MODE | {"nats.servers": text}, {}, None).nats
        except ConfigError:
            continue
        accepted += 1
        for url, address in zip(map(urlsplit, nats.servers), map(urlsplit, nats.addresses), strict=True):
            assert address.port
            assert (address.hostname, address.port, address.username) == (url.hostname, url.port, None)
    assert accepted > 50


def test_a_repeated_option_adds_servers() -> None:
    arguments = parser().parse_args(["--mode", "jetstream", "--nats", "a,b", "--nats", "c"])
    assert len(read_config(vars(arguments), {}).nats.servers) == 3
