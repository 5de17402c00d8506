"""The advice suits the node, puts the best way first, and has only commands and options that exist."""

from __future__ import annotations

import re
import shlex
from itertools import product
from pathlib import Path
from typing import get_args

import click
import pytest

from shoal.base.installation import Installation
from shoal.config import Config
from shoal.observe import incidents
from shoal.observe.advice import advise
from shoal.observe.incidents import BackupsForked, Damaged, LeftFolder, Role, Setup
from shoal.raft.log import Configuration, Member
from shoal.storage.journal.segment import Identity
from shoal.storage.node_setup import setup_of
from shoal_host.group import main
from tests.repository.test_remedies import ONLY_FOR
from tests.support.processes.owner import commands_in

FOLDER = LeftFolder("/mnt/usb/shoal-1-ab", is_own=True, last_index=9, shared={"main": 7})
INCIDENTS = [
    *map(Damaged, (None, "restart", "copy")),
    incidents.BackupsDamaged([Path("my file")]),
    incidents.SalvageRequested(),
    incidents.DataLost(),
    incidents.ClusterLeft(),
    incidents.Salvaged("new"),
    BackupsForked([FOLDER], ["main", "shop"]),
    BackupsForked([FOLDER, LeftFolder("other", is_own=False, last_index=20, members=3)], ["main"]),
    incidents.MembersForked({"a": "http://a", "w": None}),
    incidents.Disputed(),
    incidents.ForkRestored(Path("other")),
    incidents.WentBack(Path("my stick")),
]
each_installation = pytest.mark.parametrize("installation", get_args(Installation))


@each_installation
def test_every_command_exists_and_suits_the_installation(installation):
    assert {*map(type, INCIDENTS)} == {*get_args(incidents.Incident)}
    for incident, role, is_invited in product(INCIDENTS, get_args(Role), (False, True)):
        advice = advise(
            incident, Setup(role, installation, "/my data", "/it's", "/key", is_invited=is_invited)
        )
        assert {name for name, words in ONLY_FOR.items() if re.search(words, advice)} <= {installation}
        for line in commands_in(advice):
            program, *words = shlex.split(line.rpartition("&&")[2].removeprefix("sudo "), comments=True)
            if program == "shoal":
                command = main
                while isinstance(command, click.Group):
                    command = command.get_command(click.Context(command), words.pop(0))
                _, surplus, _ = command.make_parser(click.Context(command)).parse_args(words)
                assert surplus == [], line


@each_installation
def test_a_member_is_replaced_before_it_is_salvaged(installation):
    single, member = (advise(Damaged(), Setup(role, installation)) for role in ("single", "member"))
    assert member.startswith("If the other members work, replace this member")
    assert "member" not in single
    assert "salvage" not in advise(Damaged(), Setup("witness", installation))
    assert "`shoal salvage" in single, "released commands recognise damage by these words"


@each_installation
def test_the_folder_of_a_copy_is_only_exported_and_never_restored(installation):
    fork = BackupsForked([LeftFolder("copy", is_own=False, last_index=10**6)], ["main"])
    lines = commands_in(advise(fork, Setup(installation=installation)))
    assert lines[0] == "shoal export missing.jsonl --backup copy"
    assert not [each for each in lines if "restore" in each]


def test_an_image_from_before_a_cluster_joins_that_cluster_again():
    advice = advise(BackupsForked([LeftFolder("f", is_own=True, members=3)], ["main"]), Setup(node_id="pi"))
    assert (
        advice.index("shoal export") < advice.index("invite pi --replace pi") < advice.index("shoal restore")
    )


@pytest.mark.parametrize(
    ("witnesses", "role"),
    [([False], "single"), ([False, True], "single"), ([False, False], "member"), ([True, False], "witness")],
)
def test_a_node_counts_as_a_member_only_if_another_has_its_events(tmp_path, witnesses, role):
    members = tuple(Member(node_id=str(n), incarnation=b"", witness=each) for n, each in enumerate(witnesses))
    found = setup_of(
        Config(tmp_path, mode="cluster"), "plain", Identity("c", "0", b""), Configuration(members)
    )
    assert found.role == role
