"""Reading, compiling and signing an application for microcontrollers."""

import pytest

from shoal_host.mp.releases import application_files, release_key, signed_release
from shoal_host.terminal.exits import Failure


def application(directory, files):
    for name, data in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_bytes(data)
    return directory


def test_the_key_is_private_and_never_replaced(tmp_path):
    assert release_key(tmp_path).public_key() == release_key(tmp_path).public_key()
    assert (tmp_path / "release.key").stat().st_mode & 0o777 == 0o600
    (tmp_path / "release.key").write_bytes(b"")
    with pytest.raises(Failure, match="restore it"):
        release_key(tmp_path)


def test_sources_are_normalised_data_is_kept_and_hidden_files_are_left_out(tmp_path):
    application(
        tmp_path, {"app.py": b"\xef\xbb\xbfx = 1\r\n", "data": b"\r\n", ".env": b"", "__pycache__/a": b""}
    )
    assert application_files(tmp_path, compiled=False) == {"app.py": b"x = 1\n", "data": b"\r\n"}
    assert application_files(tmp_path, compiled=True)["app.mpy"].startswith(b"M\x06")


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"main.py": b""}, "needs a file app.py"),
        ({"app.py": b"\ndef f(:"}, "app.py: line 2: SyntaxError"),
        ({"app.py": b"# \xe4"}, "line 1 is not UTF-8"),
        ({"app.py": b"", "lib/x.py": b""}, "may not have subdirectories"),
        ({"app.py": b"", "my notes": b""}, "rename"),
        ({"app.py": b"", "app.mpy": b""}, "same module"),
        ({"app.py": b"", "release.key": b""}, "secret"),
    ],
)
def test_a_mistake_in_an_application_is_explained(tmp_path, files, message):
    with pytest.raises(Failure, match=message):
        application_files(application(tmp_path, files), compiled=False)


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"app.py": bytes(256 * 1024 + 1)}, "262,145 bytes"),
        ({f"{number}.py": b"" for number in range(60)}, "too many"),
        ({"app.mpy": b"M\6", "driver.mpy": b"M\5"}, "different versions"),
    ],
)
def test_a_release_that_no_device_could_use_is_not_signed(tmp_path, files, message):
    with pytest.raises(Failure, match=message):
        signed_release(files, "default", 1, release_key(tmp_path))
