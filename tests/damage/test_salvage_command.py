"""`shoal salvage` as its user sees it."""

from __future__ import annotations

import errno
import json
import os
import shlex
import shutil
from pathlib import Path

import pytest

from shoal.config import Config
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal.salvage import run as library
from shoal.salvage.report import Positions, Report, StoreReport, Versions
from shoal.storage import node_setup
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.files import RealFiles
from shoal.storage.recovery import Lock
from shoal_host.admin.salvage_output import report_lines
from tests.damage.worn_store import EVENTS, contents, make_store, zero_a_page
from tests.support.fixtures.cli import run

STREAM = "[bold]freezer\u202e"


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("original")
    make_store(directory / "data", directory / "monday.shoal", STREAM)
    return directory


@pytest.fixture
def data(original: Path, tmp_path: Path) -> Path:
    return shutil.copytree(original / "data", tmp_path / "my data")


def salvage(data: Path, *more: object, code: int):
    result = run("salvage", "--data-dir", str(data), "--to", str(data.with_name("new")), *map(str, more))
    assert result.exit_code == code, result.output
    return result


def test_the_command_that_verify_names_lists_the_loss_and_gives_a_healthy_directory(data: Path) -> None:
    lost = zero_a_page(data)
    verified = run("verify", "--data-dir", str(data))
    assert verified.exit_code == 7
    command = shlex.split(verified.stdout.split("`")[-2])[1:]
    before = contents(data)
    result = run(*command)
    assert result.exit_code == 7, result.output
    assert f"lost: stream [bold]freezer\\u202e, versions {lost[0]} to {lost[-1]}\n" in result.stdout
    assert f"{EVENTS - len(lost)} events saved, {len(lost)} lost" in result.stdout
    for expected in ("keeps its identity", f"feature level {LATEST_LEVEL}", "shoald --data-dir '"):
        assert expected in result.output
    assert contents(data) == before
    assert run("verify", "--data-dir", command[-1]).exit_code == 0


@pytest.mark.slow
def test_a_backup_fills_the_gap_and_the_exit_code_says_so(data: Path, original: Path) -> None:
    lost = zero_a_page(data)
    result = salvage(data, "--backup", original / "monday.shoal", "--json", code=0)
    document = json.loads(result.stdout)
    (store,) = document["stores"]
    assert (document["complete"], store["events"], store["from_backups"]) == (True, EVENTS, len(lost))
    assert not result.stderr


@pytest.mark.slow
def test_the_verification_says_how_far_it_is(data: Path) -> None:
    seen: list[tuple[str, int, int]] = []
    library.salvage(
        Config(data), Config(data.with_name("new")), [], Dependencies(), lambda *each: seen.append(each)
    )
    assert [each for each in seen if each[0] == "verifying main"][-1][1:] == (EVENTS, EVENTS)


def test_wrong_arguments_are_explained_and_change_nothing(data: Path, original: Path) -> None:
    before, backup = contents(data), data.with_name("cut.shoal")
    backup.write_bytes((original / "monday.shoal").read_bytes()[:30])
    assert "without this file" in salvage(data, "--backup", backup, code=2).stderr
    shutil.rmtree(data.with_name("new"))  # it holds only the mark that keeps nodes out
    assert "holds no data" in salvage(data.with_name("typo"), code=4).stderr
    data.with_name("link").symlink_to(data)
    for inside in (data, data / "new", data.with_name("link") / "new"):
        result = run("salvage", "--data-dir", str(data), "--to", str(inside))
        assert (result.exit_code, "outside the damaged" in result.stderr) == (2, True)
    lock = Lock(data)
    try:
        assert "stop it first" in salvage(data, code=5).stderr
    finally:
        lock.close()
    assert not data.with_name("new").exists()
    data.with_name("new").mkdir()
    (data.with_name("new") / "thesis.txt").write_text("mine")
    assert f"shoal: --to: {data.with_name('new')} is not empty" in salvage(data, code=2).stderr
    assert contents(data) == before


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "code"), [(KeyboardInterrupt(), 130), (OSError(errno.ENOSPC, "No space left on device"), 5)]
)
def test_after_ctrl_c_or_a_full_disk_the_same_command_finishes(
    data: Path, monkeypatch: pytest.MonkeyPatch, error: BaseException, code: int
) -> None:
    write = RealFiles.write

    def failing(files: RealFiles, descriptor: int, content: bytes, offset: int) -> None:
        if (data.with_name("new") / "journal").exists():
            raise error
        write(files, descriptor, content, offset)

    with monkeypatch.context() as patch:
        patch.setattr(RealFiles, "write", failing)
        assert "command again" in salvage(data, code=code).stderr
    assert run("verify", "--data-dir", str(data.with_name("new"))).exit_code != 0
    assert "Nothing was lost." in salvage(data, code=0).stdout


@pytest.mark.root
@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_under_sudo_the_result_belongs_to_the_owner_of_the_damaged_directory(data: Path) -> None:
    os.chown(data, 1234, 1235)
    salvage(data, code=0)
    new = data.with_name("new")
    assert [path for path in (new, *new.rglob("*")) if path.stat()[4:6] != (1234, 1235)] == []


@pytest.mark.slow
@pytest.mark.parametrize(("role", "advice"), [("member", "other members"), ("cache", "empty data directory")])
def test_repair_from_others_is_advised_first_without_a_question(
    data: Path, monkeypatch: pytest.MonkeyPatch, role: str, advice: str
) -> None:
    monkeypatch.setattr(node_setup, "role_in", lambda *_: role)
    assert advice in salvage(data, code=0).stderr.splitlines()[0]


def test_the_report_names_every_kind_of_loss() -> None:
    store = StoreReport(
        "main",
        lost=[Versions("a", 1, 2), Versions("b", 7, 7), Versions("a", 9, 9)],
        lost_positions=[Positions(20, 21)],
        unverified=[Versions("a", 3, 3), Versions("$retention", 4, 4)],
        unknown=["whether c was deleted."],
        dropped=["the snapshot of a."],
    )
    report = Report("farm", "n2", False, 3, 4, True, "dropped", [store], ["the end of the log."])
    text = "\n".join(report_lines(report, without_tokens="Create new ones."))
    for expected in (
        "stream a, versions 1 to 2, 9\n",
        "stream b, version 7\n",
        "positions 20 to 21",
        "verify it: stream a, version 3",
        "stream $retention, version 4 (a system stream",
        "whether c was deleted.",
        "the snapshot of a.",
        "the end of the log.",
        "new single node: n2",
        "discard their saved positions",
        "tokens were dropped",
        "Create new ones.",
        "Lost in all: 6 events",
    ):
        assert expected in text


@pytest.mark.parametrize("saved_as", ["salvage-report.json", None])
def test_long_lists_are_shortened_if_a_file_has_them_in_full(saved_as: str | None) -> None:
    names = [f"\x1b[2J\n{number:05}" for number in range(5_000)]
    store = StoreReport(
        "main",
        lost=[Versions(name, 0, 9) for name in names],
        lost_positions=[Positions(3 * number, 3 * number + 1) for number in range(5_000)],
        moved=names,
        open_ended=names,
    )
    report = Report("farm", "n1", True, 4, 4, True, "none", [store], saved_as=saved_as)
    lines = list(report_lines(report, without_tokens="", directory=Path("new")))
    assert all(line.isprintable() for line in lines)
    assert "  versions may have moved: stream \\x1b[2J\\n00000" in lines
    if saved_as:
        assert len(lines) < 320
        assert "  may have had later versions: 4,900 more, which the full report lists" in lines
        assert any(line.endswith("297 to 298 and 9,800 more") for line in lines)
        assert "The full report is in new/salvage-report.json." in lines
    else:
        assert len(lines) > 15_000
