"""Stands in for the board that `shoal ota push` updates, and for the slow part of `shoal image build`."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.firmware.device import DeviceStatus
from shoal.firmware.release import Release
from shoal.observe.cluster_view import ClusterMember
from shoal_host.commands.firmware import ota
from shoal_host.image import build
from shoal_host.ota.bundles import BundleFile
from shoal_host.ota.single import SingleUpdate
from shoal_host.terminal.exits import Failure


class FakeBoard:
    """A board that only lists the bundles that it is told to install."""

    def __init__(self, status: DeviceStatus) -> None:
        self.status = status
        self.installed: list[BundleFile] = []

    async def install(self, file: BundleFile, *, force: bool) -> int:
        self.installed.append(file)
        return 0


def pushed_to(
    monkeypatch: pytest.MonkeyPatch, status: DeviceStatus, bundle: BundleFile, *members: ClusterMember
) -> FakeBoard:
    """Make `shoal ota push` read any file as `bundle`, and return the board that it finds."""
    board = FakeBoard(status)

    async def find(_self, _cluster):
        return board, "", members

    monkeypatch.setattr(SingleUpdate, "_find", find)
    monkeypatch.setattr(ota, "open_bundle", lambda _path: bundle)
    monkeypatch.setattr(ota, "with_device", lambda *_: status)
    return board


def releases_built(monkeypatch: pytest.MonkeyPatch, home: Path) -> list[Release]:
    """Make `shoal image build` fail where it would begin to build. The returned list gets each image's release."""
    built = []

    def record(release, *_arguments, **_options) -> None:
        built.append(release)
        raise Failure("not built")

    monkeypatch.setenv("XDG_DATA_HOME", str(home))
    monkeypatch.setattr(build, "build_image", record)
    return built
