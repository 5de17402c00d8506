"""Tests that a device installs a release, refuses a bad one, limits its trial boots and survives power cuts."""

import asyncio
import json
from base64 import b64decode
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from shoal_host.mp.releases import signed_release
from shoal_mp import ota, slots
from tests.support.fixtures.micropython import call, needs_micropython
from tests.support.on_micropython.updates import FakeDevice, content

pytestmark = pytest.mark.slow

KEY, OTHER_KEY = (Ed25519PrivateKey.from_private_bytes(bytes([n]) * 32) for n in (1, 2))
PUBLIC = KEY.public_key().public_bytes_raw().hex()
FILES = {"app.py": b"new" * 400, "empty.txt": b"", "driver.py": b"pass"}


@pytest.fixture(autouse=True)
def _in_a_device(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def served(contents=FILES, key=KEY, **changes):
    manifest = json.loads(b64decode(signed_release(contents, "default", 1, key)["manifest"])) | changes
    text = json.dumps(manifest).encode()
    return {**contents, "": key.sign(text) + text}


def install(release, version=1, **config):
    """Install an application release, simulate a restart, and return the resulting state of the update slots."""
    device = FakeDevice(PUBLIC, release)
    device.config |= config
    asyncio.run(ota.install(device, slots.start(hung=False), version))
    return slots.start(hung=False)


REFUSALS = [
    ("signature", served(key=OTHER_KEY)),
    ("signature", {"": served()[""] + b" "}),
    ("signature", {"": b""}),
    ("size", {"": bytes(5000)}),
    ("version", served(v=2)),
    ("target", served(target="meters")),
    ("mpy", served(mpy=5)),
    ("min_boot", served(min_boot=ota.BOOT_VERSION + 1)),
    *(("name", served({name: b"x"})) for name in ("../main.py", "a/b", "..", "a\\b", "a\0", "", "x" * 65)),
    ("hash", served() | {"driver.py": b"fail"}),
    ("size", served() | {"driver.py": b"pas"}),
    ("size", served() | {"driver.py": b"passs"}),
]


@pytest.mark.parametrize(("subject", "release"), REFUSALS)
def test_a_wrong_release_is_refused_and_leaves_no_file(subject, release):
    state = install(release)
    assert state["report"] == ["device.update_refused", {"version": 1, "reason": f"wrong {subject}"}]
    assert (state["trial"], state["rejected"]) == (0, 1)
    assert [str(path) for path in Path().rglob("*") if path.is_file()] == ["boot.st"]


@pytest.mark.parametrize("files", [None, ["app.py"], {"app.py": 1}, {"app.py": ["1", ""]}])
def test_a_manifest_of_the_wrong_shape_is_refused(files):
    assert install(served(files=files))["rejected"] == 1


@pytest.mark.parametrize("running", [1, 2])
def test_an_authentic_release_that_is_not_newer_is_refused(running):
    slots.save(slots.decode(), version=running)
    assert install(served())["report"][1]["reason"] == "wrong version"


def test_a_release_needs_the_signature_of_any_one_configured_key():
    other = OTHER_KEY.public_key().public_bytes_raw().hex()
    assert install(served(), ota_keys=[])["trial"] == 0
    assert install(served(), ota_keys=[other, PUBLIC, other])["trial"] == 1


def test_an_interrupted_download_continues_after_its_last_whole_file():
    first, second = served(), served()
    del first["driver.py"], second["app.py"]
    with pytest.raises(OSError, match="no node"):
        install(first)
    assert slots.start(hung=False) == slots.decode()
    assert install(second)["trial"] == 1
    assert content("b") == FILES


def test_the_third_failure_ends_a_trial():
    install(served())
    assert [slots.start(hung=True)["trial"] for _ in range(3)] == [1, 1, 0]
    assert slots.start(hung=False)["report"] == ["device.update_failed", {"version": 1, "reason": "watchdog"}]


def test_brown_outs_and_wakes_end_a_trial_only_after_thirty_starts():
    install(served())
    assert [slots.start(hung=False)["trial"] for _ in range(30)] == [1] * 29 + [0]


def test_a_trial_that_cannot_be_counted_does_not_run():
    install(served())
    Path(".tmp").mkdir()  # a directory at the temporary file's path makes saving the state fail
    state = slots.start(hung=False)
    assert (state["trial"], state["report"][0]) == (0, "device.boot_error")


def test_one_read_error_does_not_change_the_slot(monkeypatch):
    def fail_once(*_):
        patch.undo()
        raise OSError(5)

    slots.save(slots.decode(), slot="b", version=7)
    with monkeypatch.context() as patch:
        patch.setattr("builtins.open", fail_once)
        state = slots.start(hung=False)
    assert (state["slot"], state["version"]) == ("b", 7)


def test_a_damaged_state_is_reported_and_the_device_stays_updatable():
    Path("boot.st").write_bytes(b'{"slo')
    assert slots.start(hung=False)["report"][0] == "device.boot_error"
    assert install(served())["trial"] == 1


@needs_micropython
def test_a_release_that_does_not_fit_frees_its_flash_space(tmp_path):
    release = served({"app.py": b"x" * 20_000})
    report, left = call("updates", "install_on_small_flash", PUBLIC, release, cwd=tmp_path, heap="2m")
    assert (report[1]["reason"], left) == ("flash full", [])


@needs_micropython
@pytest.mark.parametrize("works", [True, pytest.param(False, marks=pytest.mark.soak)])
@pytest.mark.parametrize(
    ("progsize", "quarters"),
    [(256, (2,)), *(pytest.param(size, (0, 1, 2, 4), marks=pytest.mark.soak) for size in (32, 256))],
)
def test_an_update_survives_a_power_cut_at_every_write(tmp_path, works, progsize, quarters):
    stages = call(
        "updates", "cut_everywhere", PUBLIC, served(), works, progsize, quarters, cwd=tmp_path, heap="2m"
    )
    print(stages)  # noqa: T201 - shown with -s
    assert min(stages.values()) >= 3
