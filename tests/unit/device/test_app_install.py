"""Tests for installing a user's program on a board: packing, uploading, unpacking, and following its log."""

from contextlib import suppress
from hashlib import sha256
from zipfile import ZipFile, ZipInfo

import pytest

from shoal.errors import BodyTooLarge, DiskFull, InvalidRequest
from shoal.firmware.device import Upload
from shoal_device import apps
from shoal_device.logs import LOG_BYTES, append_log, read_log
from shoal_device.uploads import Uploads
from shoal_host.admin.app_archive import pack
from shoal_host.terminal.exits import Failure
from tests.support.fixtures.board_files import board_paths

HASH = sha256(b"abcd").hexdigest()


def archive(tmp_path, modes):
    with ZipFile(tmp_path / "a.zip", "w") as made:
        for name, mode in modes.items():
            entry = ZipInfo(name)
            entry.external_attr = mode << 16
            made.writestr(entry, b"content")
    return tmp_path / "a.zip"


def test_uploads_ignore_gaps_accept_repeats_and_check_the_hash(tmp_path):
    uploads = Uploads(tmp_path, max_bytes=4, max_files=1)
    with pytest.raises(InvalidRequest, match="different SHA-256"):
        uploads.write(HASH, "bytes 0-3/4", b"abcx")
    assert uploads.write(HASH, "bytes 2-3/4", b"cd") == Upload(0, complete=False)
    assert uploads.write(HASH, "bytes 0-1/4", b"ab") == Upload(2, complete=False)
    assert uploads.write(HASH, "bytes 1-3/4", b"bcd") == Upload(4, complete=True)


def test_uploads_are_limited(tmp_path):
    uploads = Uploads(tmp_path, max_bytes=10**14, max_files=2)
    for header, error in {
        f"0-0/{10**14 + 1}": BodyTooLarge,
        f"0-0/{10**14}": DiskFull,
        "0-1/4": InvalidRequest,
    }.items():
        with pytest.raises(error):
            uploads.write(HASH, f"bytes {header}", b"a")
    with pytest.raises(InvalidRequest):
        uploads.state("../x")
    for digit in "123":
        uploads.write(digit * 64, "bytes 0-0/2", b"a")
    assert len(list(tmp_path.iterdir())) == 2


@pytest.mark.parametrize("bad", [{"../x": 0o644}, {"link": 0o120777}, {"main.py/x": 0o644}, {"run": 0o644}])
def test_a_refused_program_changes_nothing(tmp_path, bad):
    paths = board_paths(tmp_path)
    apps.install(paths, archive(tmp_path, {"run": 0o4777, "a/b": 0o600}), "old")
    with pytest.raises(InvalidRequest):
        apps.install(paths, archive(tmp_path, {"main.py": 0o644} | bad), "new")
    assert (apps.installed(paths), len(list(paths.apps.iterdir()))) == ("old", 2)
    assert [(paths.current_app / name).stat().st_mode & 0o7777 for name in ("", "run", "a/b")] == [
        0o755,
        0o755,
        0o644,
    ]


def test_an_archive_with_any_byte_damaged_is_refused_or_unpacks_correctly(tmp_path):
    paths, file = board_paths(tmp_path), archive(tmp_path, {"main.py": 0o644})
    good = file.read_bytes()
    for index, byte in enumerate(good):
        file.write_bytes(good[:index] + bytes([byte ^ 255]) + good[index + 1 :])
        with suppress(InvalidRequest):
            apps.install(paths, file, HASH)
            assert (paths.current_app / "main.py").read_bytes() == b"content"


def test_packing_leaves_out_tools_and_refuses_links_to_the_outside(tmp_path):
    source = tmp_path / "source"
    for name in ("main.py", "lib/a.py", ".git/HEAD", "env/pyvenv.cfg"):
        (source / name).parent.mkdir(exist_ok=True)
        (source / name).touch()
    with ZipFile(pack(source, "3.11", tmp_path)) as packed:
        assert packed.namelist() == ["lib/", "lib/a.py", "main.py"]
    (source / "link").symlink_to(tmp_path / "app.zip")
    with pytest.raises(Failure, match="copy or remove"):
        pack(source, "3.11", tmp_path)


@pytest.fixture
def packed_with(tmp_path, monkeypatch):
    """Returns a function that packs a program with the given requirements, and lists the packed modules."""
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    needs = 'Requires-Dist: new; python_version == "3.99"\nRequires-Dist: intel; python_version < "3.99"\n'
    for name, version, more in (
        ("arm", 1, needs),
        ("intel", 1, ""),
        ("new", 1, ""),
        ("lgpio", "0.0.0.2", ""),
    ):
        with ZipFile(tmp_path / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
            info = f"{name}-{version}.dist-info"
            wheel.writestr(f"{name}.py", "")
            wheel.writestr(
                f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{more}"
            )
            wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
            wheel.writestr(f"{info}/RECORD", "")

    def names(requirements):
        (tmp_path / "source").mkdir()
        (tmp_path / "source/requirements.txt").write_text(requirements)
        with ZipFile(pack(tmp_path / "source", "3.99", tmp_path)) as packed:
            return [name.removeprefix(".packages/") for name in packed.namelist() if name.endswith(".py")]

    return names


@pytest.mark.slow
def test_requirements_and_their_dependencies_are_chosen_for_the_board(packed_with):
    requirements = 'arm; platform_machine == "aarch64"\nintel; platform_machine == "x86_64"\n'
    assert packed_with(requirements) == ["arm.py", "new.py"]


@pytest.mark.slow_sampled
@pytest.mark.parametrize(("package", "advice"), [("RPi.GPIO", "gpiod"), ("lgpio", "adafruit-lgpio")])
def test_a_package_without_a_usable_wheel_is_refused_with_a_replacement(packed_with, package, advice):
    with pytest.raises(Failure, match=advice):
        packed_with(package)


@pytest.mark.parametrize("line", ["shoal", "Shoal[host] >= 0.4\r", "shoal==0.5.0  # from pip freeze"])
def test_shoal_is_never_fetched_by_its_name(packed_with, line):
    with pytest.raises(Failure, match="remove shoal from requirements"):
        packed_with(f"arm\n{line}\n")


def test_packages_that_need_one_version_of_python_are_listed(tmp_path):
    paths, suffix = board_paths(tmp_path), ".cpython-311-aarch64-linux-gnu.so"
    assert apps.compiled_packages(paths) == {}
    names = (
        "main.py",
        f".packages/numpy/core/a{suffix}",
        f".packages/_lgpio{suffix}",
        ".packages/any/a.abi3.so",
    )
    apps.install(paths, archive(tmp_path, dict.fromkeys(names, 0o644)), HASH)
    assert apps.compiled_packages(paths) == {"numpy": "3.11", "_lgpio": "3.11"}
    apps.install(paths, archive(tmp_path, {"main.py": 0o644}), HASH)
    assert apps.compiled_packages(paths) == {}


def test_a_log_is_followed_through_rotation_and_split_characters(tmp_path):
    paths, text, cursor = board_paths(tmp_path), "", None
    parts = [b"a\xc3", b"\xa4", b"x" * LOG_BYTES, b"end"]
    for part in parts:
        append_log(paths, "app", part)
        log = read_log(paths, "app", cursor)
        text, cursor = text + log.text, log.cursor
    assert text.encode() == b"".join(parts)
    assert (log.skipped, read_log(paths, "app", "0:0").skipped) == (False, True)
