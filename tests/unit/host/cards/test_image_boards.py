"""Tests what `shoal image build` says about boards that it supports only partly, or not at all."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from shoal_host.commands.firmware.image import build
from tests.unit.host.ota_fakes import releases_built


@pytest.mark.parametrize(
    ("board", "file", "warns"),
    [
        ("zero2w", None, True),
        ("zero2w", "brcmfmac43436-sdio.bin", True),
        ("zero2w", "brcmfmac43430b0-sdio.txt", True),
        ("zero2w", "brcmfmac43430b0-sdio.bin", False),
        ("zero2w", "brcmfmac43430b0-sdio.raspberrypi,model-zero-2-w.bin", False),
        ("rpi3", None, False),
    ],
)
def test_a_build_for_the_zero_warns_unless_it_adds_the_firmware(tmp_path, monkeypatch, board, file, warns):
    built, options = releases_built(monkeypatch, tmp_path), ["--board", board]
    if file is not None:
        (firmware := tmp_path / "overlay/usr/lib/firmware/brcm").mkdir(parents=True)
        (firmware / file).touch()
        options += ["--overlay", str(tmp_path / "overlay")]
    result = CliRunner().invoke(build, options)
    assert built
    assert ("firmware that Debian lacks" in result.stderr) == warns


def test_the_owner_of_a_pi_5_is_sent_to_the_service():
    result = CliRunner().invoke(build, ["--board", "rpi5"])
    assert result.exit_code == 2
    assert "Raspberry Pi OS and `shoal service install`" in result.stderr
    assert "rpi5" not in CliRunner().invoke(build, ["--help"]).output
