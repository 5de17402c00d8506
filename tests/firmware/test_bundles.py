"""Tests for signing keys and update bundles, using small images. RAUC verifies the signatures."""

from __future__ import annotations

import hashlib
import json
import shutil
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from shoal.firmware.blocks import CardFile
from shoal.firmware.bundle import read_bundle
from shoal_host.group import main
from shoal_host.image.bundles import check_signature
from shoal_host.image.certificates import CHAIN_LENGTH, ROLES
from shoal_host.image.keys import (
    CERTIFICATES_FILE,
    create_keys,
    development_keys,
    key_file,
    read_certificates,
    rotate_keys,
)
from shoal_host.image.programs import run
from shoal_host.ota.bundles import open_bundle
from shoal_host.terminal.exits import CONFLICT, DAMAGED, DENIED, USAGE, Failure
from tests.support.fixtures.bundles import BOOT, ROOT, small_bundle, small_image
from tests.support.fixtures.firmware import RELEASE

KEYS, IMAGE, BUNDLE = Path("keys"), Path("1.img"), Path("1.raucb")


@pytest.fixture(autouse=True)
def _own_directory(tmp_path, monkeypatch):
    (tmp_path / "my files").mkdir()
    monkeypatch.chdir(tmp_path / "my files")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    create_keys(KEYS)


def shoal(command: str, exit_code: int = 0) -> str:
    result = CliRunner().invoke(main, command, catch_exceptions=False)
    assert result.exit_code == exit_code, result.output
    return result.output


def accepts(keyring: str, bundle: Path) -> bool:
    try:
        check_signature(bundle, keyring)
    except Failure:
        return False
    return True


def test_a_bundle_holds_both_images_and_needs_only_the_release_key():
    for role in ("root", "intermediate"):
        key_file(KEYS, read_certificates(KEYS), role).unlink()
    small_image(IMAGE, KEYS)
    shown = json.loads(shoal("image bundle 1.img --keys keys --json"))
    assert (shown["compatible"], shown["version"], shown["feature_level"]) == (RELEASE.compatible, "1", 2)
    run("unsquashfs", BUNDLE)
    for image, content in zip(read_bundle(BUNDLE).images, (BOOT, ROOT), strict=True):
        assert (image.size, image.sha256) == (len(content), hashlib.sha256(content).hexdigest())
        assert Path(f"squashfs-root/{image.slot_class}.img").read_bytes() == content
    assert "private root key" in shoal("keys rotate intermediate keys", USAGE)
    assert "another file" in shoal("image bundle 1.img --keys keys --output 1.img", USAGE)


def test_a_bundle_names_the_python_of_its_root_file_system_also_when_signed_again():
    Path("root/usr/lib/python3.13").mkdir(parents=True)
    Path("root/usr/lib/python3.13/os.py").touch()
    run("mksquashfs", "root", "root.img")
    assert read_bundle(small_bundle(BUNDLE, KEYS, root=Path("root.img").read_bytes())).python == "3.13"
    shoal("image sign 1.raucb --keys keys")
    assert read_bundle(BUNDLE).python == "3.13"
    assert read_bundle(small_bundle(Path("2.raucb"), KEYS)).python is None


@pytest.mark.parametrize("python", [None, "3.13"])
def test_a_bundle_names_its_interfaces_also_when_signed_again(python, monkeypatch):
    monkeypatch.setattr("shoal_host.image.bundles._python_in", lambda _root: python)
    small_bundle(BUNDLE, KEYS, msgspec.structs.replace(RELEASE, interfaces=("1-wire", "spi")))
    assert "enables  1-wire, spi" in shoal("image inspect 1.img")
    assert "enables  1-wire, spi" in shoal("image sign 1.raucb --keys keys")
    assert (open_bundle(BUNDLE).python, open_bundle(BUNDLE).interfaces) == (python, ("1-wire", "spi"))


def test_a_bundle_names_its_oldest_level_also_when_signed_again():
    assert open_bundle(small_bundle(BUNDLE, KEYS)).oldest_level == 1
    small_bundle(BUNDLE, KEYS, msgspec.structs.replace(RELEASE, interfaces=("spi",), oldest_level=9))
    shoal("image sign 1.raucb --keys keys")
    assert (open_bundle(BUNDLE).oldest_level, open_bundle(BUNDLE).interfaces) == (9, ("spi",))


def test_development_keys_and_other_keys_do_not_mix():
    small_image(Path("development.img"), development_keys())
    small_image(IMAGE, KEYS)
    assert "the development keys" in shoal("image inspect development.img")
    assert "development" not in shoal("image inspect 1.img --keys keys")
    assert "would refuse" in shoal("image bundle 1.img", USAGE)
    assert "would refuse" in shoal("image bundle development.img --keys keys", USAGE)
    assert not list(Path().glob("*.raucb"))
    shoal("image bundle development.img")
    shoal("image inspect development.raucb --keys keys", DENIED)
    shoal("image inspect development.img --keys keys", DENIED)


def test_signing_again_changes_who_accepts_a_bundle_and_not_what_it_installs():
    before = read_bundle(small_bundle(BUNDLE, KEYS))
    shoal("image sign 1.raucb")
    shoal("image inspect 1.raucb")
    shoal("image inspect 1.raucb --keys keys", DENIED)
    assert read_bundle(BUNDLE)._replace(salt=before.salt, root_hash=before.root_hash) == before


def test_a_damaged_bundle_is_neither_approved_nor_signed():
    good, described = small_bundle(BUNDLE, KEYS).read_bytes(), read_bundle(BUNDLE)
    for offset in (0, 99_999, described.payload_bytes + 5000, len(good) - 6):
        BUNDLE.write_bytes(good)
        CardFile(BUNDLE).write(offset, b"damage")
        shoal("image inspect 1.raucb --keys keys", DAMAGED)
        shoal("image sign 1.raucb --keys keys", DAMAGED)
    BUNDLE.write_bytes(b"feature-level-9".join(good.rsplit(b"feature-level-2", 1)))
    shoal("image inspect 1.raucb --keys keys", DENIED)


def test_boards_accept_all_later_keys_and_no_earlier_ones():
    history = [shutil.copytree(KEYS, Path("0"))]
    for role in ("release", "release", "intermediate", "release", "root", "intermediate", "root", "release"):
        shoal(f"keys rotate {role} keys")
        history.append(shutil.copytree(KEYS, Path(str(len(history)))))
    published = [read_certificates(keys) for keys in history]
    everything = [pem for each in published for pem in (*each.chain, *each.root_chain)]
    for signed, (keys, own) in enumerate(zip(history, published, strict=True)):
        expected = [built <= signed for built in range(len(history))]
        assert [own.trusted_by(each.keyring) for each in published] == expected
        small_bundle(BUNDLE, keys)
        assert [accepts(each.keyring, BUNDLE) for each in published] == expected
        # Attaching the public certificates of newer keys must not make an old key's signature acceptable.
        padded = msgspec.structs.replace(own, chain=tuple(dict.fromkeys(everything)))
        (keys / CERTIFICATES_FILE).write_bytes(msgspec.json.encode(padded))
        assert accepts(published[-1].keyring, small_bundle(BUNDLE, keys)) == expected[-1]


@pytest.mark.parametrize(("leaked", "made"), [("intermediate", "release"), ("root", "intermediate")])
def test_a_replaced_authority_cannot_certify_new_keys(leaked, made):
    copy = shutil.copytree(KEYS, Path("copy"))
    rotate_keys(KEYS, leaked)
    rotate_keys(copy, made)
    assert not accepts(read_certificates(KEYS).keyring, small_bundle(BUNDLE, copy))


@pytest.mark.parametrize("role", ["release", "root"])
def test_a_board_may_miss_as_many_rotations_as_a_chain_is_long(role):
    small_image(IMAGE, KEYS)
    keyring = read_certificates(KEYS).keyring
    for _ in range(CHAIN_LENGTH):
        rotate_keys(KEYS, role)
    assert "still trusts the replaced keys" in shoal("image bundle 1.img --keys keys")
    assert accepts(keyring, BUNDLE)
    rotate_keys(KEYS, role)
    shoal("image bundle 1.img --keys keys", USAGE)


@pytest.mark.parametrize("role", ROLES)
def test_rotation_replaces_a_key_and_those_below_and_keeps_them_private(role):
    before, after = (json.loads(shoal(f"keys {verb} keys --json")) for verb in ("show", f"rotate {role}"))
    assert tuple(each for each in ROLES if before[each] != after[each]) == ROLES[ROLES.index(role) :]
    assert [file.stat().st_mode & 0o777 for file in KEYS.glob("*.key")] == [0o600] * 3
    run("git", "init")
    assert run("git", "status", "--porcelain") == ""


def test_mistakes_leave_the_keys_as_they_are():
    before = read_certificates(KEYS)
    shoal("keys init keys", CONFLICT)
    shutil.copy(key_file(KEYS, before, "release"), key_file(KEYS, before, "root"))
    shoal("keys rotate root keys", DAMAGED)
    assert read_certificates(KEYS) == before
