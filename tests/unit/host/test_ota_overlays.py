"""Tests that a firmware update never silently drops the files of an overlay."""

from __future__ import annotations

import shutil
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from shoal.firmware.device import DeviceStatus
from shoal.firmware.status import SystemStatus
from shoal.firmware.update import Firmware, UpdateStatus
from shoal_host.commands.firmware import ota
from shoal_host.image.keys import create_keys
from shoal_host.image.overlay_record import dropped_files, hashes_of, record_overlay
from shoal_host.ota.bundles import BundleFile, open_bundle
from shoal_host.ota.goals import Goal
from shoal_host.terminal import risks
from tests.support.fixtures.bundles import small_bundle
from tests.support.fixtures.cli import run
from tests.support.fixtures.firmware import RELEASE
from tests.unit.host.ota_fakes import pushed_to, releases_built


def overlay(directory: Path, *names: str):
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(str(directory))
    return record_overlay(directory)


def board(name: str, record=()) -> DeviceStatus:
    system = SystemStatus(name, replace(RELEASE, overlay=record), "A", "boot", "ok", True, False, (), {}, ())
    return DeviceStatus(system, "3.13", None, UpdateStatus("idle", Firmware("1", 4), None, None, ()))


def bundle(level: int = 4) -> BundleFile:
    return BundleFile(Path("2.raucb"), "0" * 64, RELEASE.compatible, Firmware("2", level), "3.13")


def test_the_record_depends_only_on_the_paths_in_the_image(tmp_path, monkeypatch) -> None:
    built = releases_built(monkeypatch, tmp_path)
    overlay(tmp_path / "one", "etc/fstab", "opt/a b", "opt/__pycache__/a.pyc")
    run("image", "build", "--board=rpi4", f"--overlay={tmp_path / 'one'}")
    assert [each.overlay for each in built] == [overlay(tmp_path / "renamed", "opt/a b", "etc/fstab")]
    assert {file.name for file in built[0].overlay} == {"/etc/fstab", "/opt/a b"}


def test_files_below_a_mount_point_are_reported_and_not_recorded(tmp_path, monkeypatch) -> None:
    built, files = releases_built(monkeypatch, tmp_path), tmp_path / "files"
    overlay(files, "database", "etc/data/a")
    assert "warning" not in run("image", "build", "--board=rpi4", f"--overlay={files}").stderr
    overlay(files, "data/app/a", "tmp/b")
    (files / "run").symlink_to("/opt")
    said = run("image", "build", "--board=rpi4", f"--overlay={files}").stderr
    assert "on /data, /run, /tmp: /data/app/a, /run, /tmp/b. Move them" in said
    assert built[0].overlay == built[1].overlay


def test_only_a_missing_file_is_a_drop(tmp_path) -> None:
    old = overlay(tmp_path / "old", "etc/fstab", "etc/motd")
    assert not dropped_files(old, hashes_of(overlay(tmp_path / "more", "etc/fstab", "etc/motd", "new")))
    assert dropped_files(old, hashes_of(overlay(tmp_path / "other", "etc/motd", "new"))) == "/etc/fstab"


def test_a_large_overlay_has_a_small_record_and_may_grow(tmp_path) -> None:
    names = [f"opt/{'long' * 40}/{number}" for number in range(300)]
    old = overlay(tmp_path / "old", *names[:100])
    assert len(msgspec.json.encode(old)) < 3500
    assert not dropped_files(old, hashes_of(overlay(tmp_path / "grown", *names)))
    assert dropped_files(old, hashes_of(overlay(tmp_path / "other", *names[100:]))).endswith("and more")


def test_a_rollout_warns_of_each_board_that_has_a_record(tmp_path, capsys) -> None:
    record = overlay(tmp_path, "etc/fstab")
    boards = [board("barn", record), board("shed"), board("well", record)]
    Goal([bundle()], None, force=False).preflight(boards)
    barn, well = capsys.readouterr().err.splitlines()
    assert "would drop files that --overlay added on barn: /etc/fstab" in barn
    assert "on well" in well
    Goal([bundle(level=3)], None, force=False).preflight(boards)
    assert "may drop" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("answer", "installs"), [(None, False), ("--yes", True), (True, True), (False, False)]
)
def test_a_push_warns_once_and_needs_a_yes(answer, installs, tmp_path, monkeypatch) -> None:
    installed = pushed_to(monkeypatch, board("barn", overlay(tmp_path, "etc/fstab")), bundle()).installed
    monkeypatch.setattr(risks, "ask_yes_no", lambda _: answer)
    monkeypatch.setattr(risks, "can_ask", lambda: isinstance(answer, bool))
    result = run("ota", "push", __file__, "--no-reboot", "--json", *["--yes"] * (answer == "--yes"))
    assert (result.exit_code == 0, bool(installed)) == (installs, installs), result.output
    assert result.stderr.count("/etc/fstab") == 1


def test_a_declined_rollout_never_begins(tmp_path, monkeypatch) -> None:
    states = {"url": board("barn", overlay(tmp_path, "etc/fstab"))}
    monkeypatch.setattr(ota, "open_bundle", lambda _path: bundle())
    monkeypatch.setattr(ota, "with_cluster", lambda *_: (states, ()))
    monkeypatch.setattr(ota, "roll_out", lambda **_: pytest.fail("the rollout began"))
    monkeypatch.setattr(risks, "ask_yes_no", lambda _: False)
    monkeypatch.setattr(risks, "can_ask", lambda: True)
    assert "nothing was changed" in run("ota", "rollout", __file__).stderr


@pytest.mark.slow
@pytest.mark.skipif(
    not (shutil.which("rauc") and shutil.which("genimage")), reason="install rauc and genimage"
)
def test_a_bundle_keeps_its_record_when_signed_again(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    record, keys = overlay(tmp_path / "files", *map(str, range(40))), tmp_path / "keys"
    create_keys(keys)
    file = small_bundle(tmp_path / "2.raucb", keys, replace(RELEASE, interfaces=("spi",), overlay=record))
    assert run("image", "sign", str(file), "--keys", str(keys)).exit_code == 0
    assert (open_bundle(file).interfaces, open_bundle(file).overlay) == (("spi",), hashes_of(record))
