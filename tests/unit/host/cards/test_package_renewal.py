"""A build renews Debian's cached packages after a week, and keeps the old ones if that fails."""

from __future__ import annotations

import os
from datetime import datetime
from pathlib import Path

import pytest

from shoal_host.image import build, renewal
from shoal_host.image.cache import cached
from shoal_host.image.compilers import HOST_PYTHON
from shoal_host.image.sources import recipe
from shoal_host.terminal.exits import Failure

MARCH_1_S = datetime(2025, 3, 1, 12).astimezone().timestamp()


class FakeDebian:
    """Counts the downloads, which fail with `error` if that is set."""

    def __init__(self, cache: Path) -> None:
        self.cache, self.downloads, self.error, self.said = cache, 0, None, []

    def unpack(self, *arguments) -> None:
        self.downloads += 1
        for name in ("packages", HOST_PYTHON):
            (arguments[-1] / name).mkdir(parents=True)
        if self.error:
            raise self.error

    def get(self, day: float, *, refresh: bool = False):
        self.downloads, self.said = 0, []
        return renewal.recent_packages(self.cache, MARCH_1_S + day * 86400, self.said.append, refresh=refresh)


@pytest.fixture
def debian(tmp_path, monkeypatch) -> FakeDebian:
    fake = FakeDebian(tmp_path)
    monkeypatch.setattr(renewal, "unpack_debian", fake.unpack)
    monkeypatch.setattr(renewal, "unpack_host_python", fake.unpack)
    return fake


def test_age_counts_from_the_download_and_not_from_the_last_use(debian) -> None:
    for day, downloads, date in ((0, 2, "01"), (6.9, 0, "01"), (7.1, 2, "08"), (8, 0, "08"), (0, 2, "01")):
        debian.get(day)
        assert (debian.downloads, debian.said) == (downloads, [f"Debian's packages are from 2025-03-{date}."])
    assert len(list(debian.cache.iterdir())) == 2


@pytest.mark.parametrize("error", [Failure("offline"), OSError("disk full")])
def test_a_failed_renewal_warns_each_time_and_leaves_only_the_old_packages(debian, error) -> None:
    old, debian.error = debian.get(0), error
    for day in (30, 31):
        assert (debian.get(day), debian.downloads) == (old, 1)
        assert "may lack security fixes" in debian.said[1]
    with pytest.raises(type(error)):
        debian.get(31, refresh=True)
    assert set(debian.cache.iterdir()) == {each.directory for each in old}


def test_a_renewal_that_is_interrupted_at_its_last_step_keeps_the_old_packages(debian, monkeypatch) -> None:
    old, rename = debian.get(0), Path.rename

    def interrupted(path: Path, target: Path) -> Path:
        if path.name == "unfinished" and not debian.error:
            raise KeyboardInterrupt
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", interrupted)
    with pytest.raises(KeyboardInterrupt):
        debian.get(30)
    debian.error = Failure("offline")
    assert debian.get(30) == old


def test_the_cache_of_an_earlier_release_has_its_true_date(debian) -> None:
    entry = cached(debian.cache, "debian", (recipe().suite, recipe().packages), debian.unpack)
    os.utime(entry / "packages", (MARCH_1_S, MARCH_1_S))
    assert debian.get(3)[0] == (entry, MARCH_1_S)


def test_the_base_system_is_made_again_after_either_download(debian, monkeypatch) -> None:
    for name in ("install_wheels", "make_base_system", "compile_extension", "compile_python"):
        monkeypatch.setattr(build, name, lambda *_: None)
    old, new = debian.get(0), debian.get(8)
    downloads = (old, old, (new[0], old[1]), new)
    assert len({build._base_system("rpi4", debian.cache, *each, print) for each in downloads}) == 3
