"""Tests for delta updates between small firmware images, using the real RAUC and zstd programs."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from shoal.firmware.delta import HEADER, MAGIC, PATCH, Header, apply_delta, delta_target
from shoal.firmware.layout import MIB
from shoal_host.image.card_image import sha256_of
from shoal_host.image.deltas import KEPT_VERSIONS, cache_delta_base, make_delta
from shoal_host.image.keys import create_keys
from shoal_host.image.programs import run
from tests.support.fixtures.bundles import BOOT, ROOT, small_bundle, small_image
from tests.support.fixtures.firmware import RELEASE

KEYS, BUNDLE, DELTA, OUTPUT = Path("keys"), Path("new.raucb"), Path("delta"), Path("board/bundle")


@pytest.fixture(autouse=True)
def _own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    create_keys(KEYS)
    OUTPUT.parent.mkdir()


def delta_between(old: bytes, new: bytes) -> bytes:
    """Return the delta update from `old` to `new`. Both builds get the same version number."""
    cache_delta_base(small_image(Path("old.img"), KEYS, root=old))
    cache_delta_base(small_bundle(BUNDLE, KEYS, root=new).with_suffix(".img"))
    assert make_delta(BUNDLE, "1", DELTA)
    return DELTA.read_bytes()


def apply_to(root: bytes) -> None:
    for name, content in (("boot", BOOT), ("root", root)):
        Path(name).write_bytes(content + b"the rest of the partition")
    apply_delta(DELTA, Path("boot"), Path("root"), OUTPUT)


def test_a_small_delta_gives_the_same_bundle_even_if_content_has_moved_far():
    old = Random(3).randbytes(30 * MIB)
    assert len(delta_between(old, old[13 * MIB : -999] + b"changed" + old[-999:])) < 40_000
    assert delta_target(DELTA) == (sha256_of(BUNDLE), BUNDLE.stat().st_size)
    apply_to(old)
    assert sha256_of(OUTPUT) == sha256_of(BUNDLE)
    assert list(OUTPUT.parent.iterdir()) == [OUTPUT]


@pytest.mark.parametrize("running", [ROOT[::-1], ROOT[:1000]], ids=["different", "shorter"])
def test_another_base_is_refused_and_leaves_no_file(running):
    delta_between(ROOT, b"new" + ROOT)
    with pytest.raises(ValueError, match="another build"):
        apply_to(running)
    assert not list(OUTPUT.parent.iterdir())


def test_a_damaged_delta_never_gives_another_bundle():
    good, random = delta_between(ROOT, b"new" + ROOT), Random(4)
    for at in (*range(len(MAGIC) + HEADER.size), *random.sample(range(len(good)), 80)):
        for damaged in (good[:at], good[:at] + bytes([good[at] ^ random.randrange(1, 256)]) + good[at + 1 :]):
            DELTA.write_bytes(damaged)
            try:
                apply_to(ROOT)
            except ValueError:
                assert not list(OUTPUT.parent.iterdir())
            else:
                assert sha256_of(OUTPUT) == sha256_of(BUNDLE)
                OUTPUT.unlink()


def test_a_patch_that_unpacks_to_a_hundred_gigabytes_is_cut_off():
    Path("zeros").write_bytes(bytes(MIB))
    run("zstd", "zeros")
    patch = Path("zeros.zst").read_bytes() * 100_000
    header = Header(bytes(32), bytes(32), 8192, 4096, 0, len(BOOT), len(ROOT))
    DELTA.write_bytes(MAGIC + HEADER.pack(*header) + PATCH.pack(0, len(patch)) + patch)
    with pytest.raises(ValueError, match="or it is damaged"):
        apply_to(ROOT)


def test_only_the_latest_versions_of_the_same_board_are_known():
    releases = [replace(RELEASE, version=str(number)) for number in (*range(KEPT_VERSIONS), 0, KEPT_VERSIONS)]
    for release in (*releases, replace(RELEASE, board="rpi4")):
        cache_delta_base(small_image(Path("old.img"), KEYS, release))
    small_bundle(BUNDLE, KEYS)
    assert [make_delta(BUNDLE, version, DELTA) for version in "012"] == [True, False, True]
