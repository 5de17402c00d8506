"""A node gives only advice that suits its installation."""

from __future__ import annotations

import ast
import errno
import re
from pathlib import Path

import pytest

from shoal.base.installation import this_installation
from shoal.node.archives import why_unwritable
from shoal.observe.advice import advise
from shoal.observe.incidents import Damaged, Setup
from shoal.storage.disk.marked import NotMounted
from tests.support import ROOT

ONLY_FOR = {"service": r"shoal service|systemctl|journalctl|timesyncd|shoald\.env", "card": r"shoal device "}


def misplaced(node: ast.AST, installation: str | None = None):
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield from (
            node.value
            for name, words in ONLY_FOR.items()
            if name != installation and re.search(words, node.value)
        )
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from misplaced(child, node.arg if isinstance(node, ast.keyword) else installation)


def test_the_commands_of_one_installation_stand_only_in_its_advice():
    # That module takes the installation as an argument, and its own tests check this for every incident.
    paths = {*(ROOT / "core/shoal").rglob("*.py")} - {ROOT / "core/shoal/observe/advice.py"}
    sources = (path.read_text("utf-8") for path in paths)
    suspects = filter(re.compile("|".join(ONLY_FOR.values())).search, sources)
    assert [text for source in suspects for text in misplaced(ast.parse(source))] == []


@pytest.mark.parametrize(
    ("variables", "wanted", "unwanted"),
    [
        ("SHOAL_AGENT_SOCKET NOTIFY_SOCKET", "shoal device disk", "sudo|touch|[Mm]ount|--data-dir|service"),
        ("NOTIFY_SOCKET", "sudo shoal service install", "shoal device"),
        ("INVOCATION_ID", "touch", "sudo|shoal device"),
        ("NOTIFY_SOCKET container", "touch", "sudo|shoal device"),
    ],
)
def test_advice_about_disks_and_damage_fits(monkeypatch, variables, wanted, unwanted):
    for name in ("SHOAL_AGENT_SOCKET", "NOTIFY_SOCKET", "container"):
        monkeypatch.delenv(name, raising=False)
    for name in variables.split():
        monkeypatch.setenv(name, "set")
    errors = [NotMounted(), *(OSError(number, "") for number in errno.errorcode)]
    advice = " ".join(
        [
            advise(Damaged(), Setup(installation=this_installation())),
            *(why_unwritable(each, Path("usb")).remedy for each in errors),
        ]
    )
    assert wanted in advice
    assert "`shoal salvage" in advice
    assert not re.search(unwanted, advice)
