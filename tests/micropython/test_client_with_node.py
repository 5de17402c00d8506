"""Tests the device client, running under MicroPython, against a real `shoald`."""

import base64
import json
import ssl
import subprocess
import sys
from contextlib import contextmanager
from urllib.request import Request, urlopen

import cbor2
import pytest

from tests.support.fakes.scripted_device_node import KEY, configure, mac
from tests.support.fixtures.micropython import call, needs_micropython
from tests.support.on_micropython import sender
from tests.support.processes.shoald import clean_environ, free_port

pytestmark = needs_micropython


class Node:
    def __init__(self, url, trust):
        self.url, self.trust, self.device_port = url, trust, free_port()

    def call_api(self, method, path, **document):
        body = json.dumps(document).encode() if document else None
        request = Request(self.url + path, body, {"Content-Type": "application/json"}, method=method)  # noqa: S310
        with urlopen(request, context=self.trust) as response:  # noqa: S310 - our own node
            return json.load(response)

    def provision(self, directory, name, **settings):
        self.call_api("PUT", f"/v1/mp/devices/{name}", key=KEY.hex())
        configure(directory, name=name, **{"urls": [self.url], **settings})

    def events(self, name, event_type="reading"):
        events = self.call_api("GET", "/v1/events?limit=1000")["events"]
        return [
            each
            for each in events
            if (each["stream_id"], each["event_type"]) == (f"device-{name}", event_type)
        ]

    def data(self, name, event_type="reading"):
        return [event["data"] for event in self.events(name, event_type)]


@contextmanager
def started(directory, keys=None):
    address = f"127.0.0.1:{free_port()}"
    trust = keys and ssl.create_default_context(cafile=keys / "cert.pem")
    node = Node(f"{'https' if keys else 'http'}://{address}", trust)
    environ = {**clean_environ(), "SHOAL_DISCOVERY_DEVICE_PORT": str(node.device_port)}
    if keys:
        environ |= {
            "SHOAL_HTTP_TLS_CERT": str(keys / "cert.pem"),
            "SHOAL_HTTP_TLS_KEY": str(keys / "key.pem"),
        }
    command = [sys.executable, "-m", "shoal", "--data-dir", directory / "data", "--listen", address]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environ) as process:
        try:
            assert b"ready" in process.stdout.readline()
            yield node
        finally:
            process.kill()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with started(tmp_path_factory.mktemp("node")) as node:
        yield node


def send(directory, *values):
    """Run a simulated device that sends `values`, and return the error that it reports, if any."""
    return call("sender", "send", *values, cwd=directory, heap="96k")["error"]  # TLS needs more than 64k


@pytest.mark.slow
def test_a_device_without_addresses_finds_the_node(node, tmp_path):
    node.provision(
        tmp_path, "finder", urls=[], discovery={"interface": "127.0.0.1", "port": node.device_port}
    )
    assert send(tmp_path, {"room": "Küche"}) is None
    assert node.data("finder") == [{"room": "Küche"}]


def test_cbor_arrives(node, tmp_path):
    node.provision(tmp_path, "compact", cbor=True)
    assert send(tmp_path, {"celsius": 21.5, "raw": b"\xff"}) is None
    [event] = node.events("compact")
    assert event["data_content_type"] == "application/cbor"
    assert cbor2.loads(base64.b64decode(event["data_base64"])) == {"celsius": 21.5, "raw": b"\xff"}


@pytest.mark.slow
def test_after_a_rotation_only_the_new_key_works(node, tmp_path):
    node.provision(tmp_path, "rotor")
    salt = bytes.fromhex(node.call_api("POST", "/v1/mp/devices/rotor/rotate")["salt"])
    assert [send(tmp_path, 1), send(tmp_path, 2)] == [None, None]
    assert json.loads((tmp_path / "dev.json").read_text())["key"] == mac(KEY, b"rotate", salt).hex()
    configure(tmp_path, name="rotor", urls=[node.url])
    assert "HTTP 401" in send(tmp_path, 3)
    assert node.data("rotor") == [1, 2]


@pytest.mark.slow
def test_a_damaged_record_becomes_a_gap_and_a_damaged_id_duplicates_nothing(node, tmp_path):
    configure(tmp_path, name="worn")
    assert send(tmp_path, "one", "two", "three") == "no node found"
    segment = tmp_path / "log/1"
    segment.write_bytes(segment.read_bytes().replace(b"two", b"twx"))
    node.provision(tmp_path, "worn")
    assert send(tmp_path) is None
    assert [(gap["first"], gap["last"]) for gap in node.data("worn", "device.gap")] == [(3, 3)]
    assert node.data("worn", "device.dropped") == []
    (tmp_path / "log/id").write_bytes(b"damaged")
    assert send(tmp_path, "four") is None
    assert node.data("worn") == ["one", "three", "four"]


def authority(directory):
    """Make a self-signed ECDSA certificate, since mbedTLS has no Ed25519. Returns the value for `ca` in dev.json."""
    directory.mkdir()
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=node"
        " -addext subjectAltName=IP:127.0.0.1 -keyout key.pem -out cert.pem"
    )
    subprocess.run(command.split(), cwd=directory, capture_output=True, check=True)
    return base64.b64encode(ssl.PEM_cert_to_DER_cert((directory / "cert.pem").read_text())).decode()


@pytest.mark.slow
def test_a_device_without_a_certificate_finds_a_node_that_serves_https(tmp_path):
    authority(tmp_path / "keys")
    with started(tmp_path, tmp_path / "keys") as node:
        node.provision(
            tmp_path, "plain", urls=[], discovery={"interface": "127.0.0.1", "port": node.device_port}
        )
        assert send(tmp_path, 1) is None
        assert node.data("plain") == [1]


@pytest.mark.slow
def test_tls_needs_the_right_authority_and_name(tmp_path, monkeypatch):
    right, wrong = authority(tmp_path / "right"), authority(tmp_path / "wrong")
    with started(tmp_path, tmp_path / "right") as node:
        node.provision(tmp_path, "secret", ca=wrong)
        assert "not correctly signed" in send(tmp_path, 0)
        node.provision(tmp_path, "secret", ca=right, urls=[node.url.replace("127.0.0.1", "localhost")])
        assert "does not match" in send(tmp_path, 1)
        node.provision(tmp_path, "secret", ca=right)
        assert send(tmp_path, *range(2, 30)) is None
        monkeypatch.chdir(tmp_path)
        assert sender.send(30)["error"] is None  # on CPython
        assert node.data("secret") == list(range(31))
