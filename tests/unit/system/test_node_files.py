"""The declaration of a data directory's entries."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.system.node_files import KEPT_FILES, entries_of, set_aside

PARTS = {
    "history": {"db", "journal", "summaries", "ERASED.new", "lives.json", "last-backup.json"},
    "membership": {"member", "member.new", "tokens.json", "time.json"},
    "machine": {"LOCK", "shoal-ca", "steady-clock.json", "before-restore-1", "joining-ab", "restoring"},
}
OWNERS = {"notes.new", "db.old", "Journal", "lost+found", ".hidden"}


def names(directory: Path) -> set[str]:
    return {entry.name for entry in directory.iterdir()}


@pytest.mark.parametrize("part", PARTS)
def test_only_the_named_part_is_set_aside_and_nothing_is_replaced(tmp_path: Path, part) -> None:
    everything, aside = OWNERS.union(*PARTS.values()), tmp_path / "aside"
    for _ in range(2):
        for name in everything:
            (tmp_path / name).touch()
        set_aside(entries_of(tmp_path, part), aside)
    assert names(aside) == PARTS[part] | {f"{name}-later" for name in PARTS[part]}
    assert names(tmp_path) == everything - PARTS[part] | {"aside"}


def test_tokens_and_clocks_outlast_a_restore() -> None:
    tokens = {"tokens.json", "tokens-shared.json", "token-histories.json"}
    https = {"https-authority.json", "https.pem", "https-ca.pem"}
    assert set(KEPT_FILES) == {*tokens, *https, "steady-clock.json", "time.json"}
