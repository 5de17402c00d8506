"""A board writes to the approved USB disk, and to no other. `tests/firmware` does this with a real kernel."""

from __future__ import annotations

import errno
import shutil
from itertools import count
from pathlib import Path

import pytest

from shoal import config
from shoal.errors import InvalidRequest, NotFound
from shoal.firmware.provisioning import Provisioning
from shoal_device.disks.approved import RETRY_S, ApprovedDisk
from shoal_device.init.problems import Problems
from shoal_device.init.programs import Programs
from tests.support.fixtures.board_files import board_paths

EXFAT = b"...EXFAT   ".ljust(512, b"u")


class FakeKernel:
    """A stick is a directory, and a mount is a link to it."""

    def __init__(self, root: Path) -> None:
        self.root, self.paths = root, board_paths(root)
        self.disk = ApprovedDisk(self.paths, self)
        self.mounted: set[tuple[str, bool]] = set()
        self.broken = False
        self._sticks: dict[str, str] = {}
        self._sequence = count()

    def plug(self, stick: str, name: str = "sda", serial: str = "1", head: bytes = EXFAT) -> None:
        usb = self.root / f"sys/devices/usb{next(self._sequence)}"
        for each in (usb / name / f"{name}1", self.root / stick, self.root / "sys/block", self.root / "dev"):
            each.mkdir(parents=True, exist_ok=True)
        files = {"idVendor": "1", "serial": serial, f"{name}/diskseq": usb.name, f"{name}/{name}1/size": "8"}
        for file, text in files.items():
            (usb / file).write_text(text)
        (self.root / f"dev/{name}1").write_bytes(head)
        self.pull(name)
        (self.root / "sys/block" / name).symlink_to(usb / name)
        self._sticks[f"{name}1"] = stick

    def pull(self, name: str = "sda") -> None:
        (self.root / "sys/block" / name).unlink(missing_ok=True)

    def in_use(self, now_s: float = 0) -> str | None:
        self.disk.update(now_s)
        return self.paths.disk.resolve().parent.name if self.paths.disk_backups.exists() else None

    def approve_last(self) -> None:
        self.disk.approve(self.disk.status().disks[-1].id)

    def mount(self, device: Path, _file_system: str, target: Path, *, writable: bool) -> None:
        if self.broken:
            raise OSError(errno.EIO, "Input/output error")
        self.mounted.add((self._sticks[device.name], writable))
        target.symlink_to(self.root / self._sticks[device.name])

    def bind(self, directory: Path, target: Path) -> None:
        target.symlink_to(directory.resolve())

    def unmount(self, target: Path) -> None:
        target.unlink(missing_ok=True)


@pytest.fixture
def kernel(tmp_path: Path) -> FakeKernel:
    made = FakeKernel(tmp_path)
    made.plug("mine")
    assert (made.in_use(), made.disk.problem, made.mounted) == (None, None, set())
    made.approve_last()
    return made


def test_the_disk_is_followed_to_another_name_and_through_a_restart(kernel: FakeKernel) -> None:
    kernel.pull()
    assert kernel.in_use() is None
    assert "is missing" in kernel.disk.problem
    kernel.plug("mine", "sdb")
    assert (kernel.in_use(), kernel.disk.problem) == ("mine", None)
    kernel.disk = ApprovedDisk(kernel.paths, kernel)
    assert kernel.in_use() == "mine"


def test_a_complete_copy_on_other_hardware_is_never_mounted(kernel: FakeKernel) -> None:
    shutil.copytree(kernel.root / "mine", kernel.root / "copy")
    kernel.plug("copy", serial="2")
    assert kernel.in_use() is None
    assert {name for name, _ in kernel.mounted} == {"mine"}


def test_a_twin_without_the_key_is_not_written_and_does_not_hide_the_disk(kernel: FakeKernel) -> None:
    shutil.copytree(kernel.root / "mine", kernel.root / "twin")
    (kernel.root / "twin/shoal-key").write_text("0" * 64)
    kernel.plug("twin")
    assert kernel.in_use() is None
    kernel.plug("mine", "sdb")
    assert kernel.in_use() == "mine"
    with pytest.raises(InvalidRequest, match="several disks"):
        kernel.approve_last()
    assert ("twin", True) not in kernel.mounted


def test_only_a_successful_approval_replaces_the_former_one(kernel: FakeKernel) -> None:
    with pytest.raises(NotFound):
        kernel.disk.approve("unknown")
    kernel.plug("other", "sdb", "2", head=b"...NTFS")
    with pytest.raises(InvalidRequest, match="format it"):
        kernel.approve_last()
    assert kernel.in_use() == "mine"
    kernel.plug("other", "sdb", "2")
    kernel.approve_last()
    assert kernel.in_use() == "other"
    kernel.pull("sdb")
    assert kernel.in_use() is None


def test_a_failed_mount_is_reported_and_tried_again(kernel: FakeKernel) -> None:
    kernel.broken = True
    kernel.plug("mine")
    assert kernel.in_use() is None
    assert "Input/output error" in kernel.disk.problem
    kernel.broken = False
    assert kernel.in_use(RETRY_S) == "mine"


def test_the_node_is_given_the_disk_only_while_one_is_approved(kernel: FakeKernel) -> None:
    paths = kernel.paths

    def directories(**shoald: object) -> object:
        store = Programs(paths, Provisioning("a", shoald=shoald), {}, Problems(print)).services()["store"]
        found = config.load({}, store.env, "".join(f"{key} = {value}" for key, value in shoald.items()))
        return found.backup_dir, found.archives

    assert directories() == (paths.disk_backups, {"usb": paths.disk_archive})
    assert directories(archives=["own=/mnt/usb"]) == (paths.disk_backups, {"own": Path("/mnt/usb")})
    kernel.disk.forget()
    assert (directories(), kernel.in_use(), kernel.disk.problem) == ((None, {}), None, None)
