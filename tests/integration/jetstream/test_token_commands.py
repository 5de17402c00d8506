"""Tests that `shoal tokens` in JetStream mode never claims that a disconnected node knows of a token change."""

from __future__ import annotations

import asyncio
import json

import pytest
from click.testing import CliRunner

pytest.importorskip("nats", reason="JETSTREAM IS NOT TESTED: install nats-py")

from shoal.cluster import token_sync
from shoal.security.token_record import TokenRecord, save_record
from shoal.system.node_files import CACHE
from shoal_host.admin import token_progress
from shoal_host.group import main
from tests.support.fixtures.levels import held_at
from tests.support.servers.jetstream_cluster import jetstream_cluster


async def test_a_revocation_does_not_vouch_for_nodes_that_are_cut_off(tmp_path, monkeypatch):
    monkeypatch.setattr(token_sync, "POLL_S", 0.02)

    async def tokens(*arguments):
        command = ("tokens", *arguments, "--data-dir", str(tmp_path / "n1"))
        return await asyncio.to_thread(CliRunner().invoke, main, command)

    async with jetstream_cluster(tmp_path) as cluster:
        await cluster.start("n1")
        made = await tokens("create", "--role", "admin", "--json")
        revoked = await tokens("revoke", json.loads(made.stdout)["id"])
    assert revoked.exit_code == 0
    assert "every node that is connected to NATS refuses the token" in revoked.stderr
    assert "cut off from NATS accepts it for local reads" in revoked.stderr


@pytest.mark.parametrize(("level", "code"), [(9, 2), (10, 0)])
async def test_a_token_that_only_reads_needs_the_level_of_the_log(tmp_path, level, code):
    command = ("tokens", "create", "--role", "read", "--wait", "0", "--data-dir", str(tmp_path / "n1"))
    async with jetstream_cluster(tmp_path) as cluster:
        with held_at(level):
            await cluster.start("n1")
        result = await asyncio.to_thread(CliRunner().invoke, main, command)
    assert result.exit_code == code, result.output


def test_the_commands_wait_for_a_node_that_has_only_just_started(tmp_path, monkeypatch):
    (tmp_path / CACHE).touch()
    monkeypatch.setattr(token_progress, "in_use", lambda _: True)
    assert token_progress.shares_tokens(
        tmp_path, sleep=lambda _: save_record(tmp_path, TokenRecord(shared=True))
    )
