"""Tests that a revoked access token never becomes valid again on any node, even after power cuts."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.model.machine import shared_tokens
from shoal.model.machine.commands import ChangeTokens
from shoal.model.machine.shared_tokens import SharedTokens, change, decode_shared, encode_shared, merge
from shoal.security.token_record import TokenRecord
from shoal.security.tokens import Token, make_token


def token(number: int) -> Token:
    return make_token("read", random_bytes=lambda _: number.to_bytes(4))[1]


class ModelNode:
    """A model of how one node merges its access tokens with the cluster's, as shoal.cluster.token_sync does."""

    def __init__(self) -> None:
        self.held: list[Token] | None = None
        self.record = TokenRecord()

    def poll(self, shared: SharedTokens, *, dies: bool = False) -> ChangeTokens | None:
        """Runs one merge of the cluster's tokens into this node's tokens.

        `dies` simulates a power cut after the node saves the merged tokens, but before it saves its `TokenRecord`.
        """
        found = merge(self.held, self.record, shared)
        if found.tokens is not None:
            self.held = list(found.tokens)
        if dies:
            return None
        self.record = found.record
        return ChangeTokens(list(found.made), list(found.revoked))

    def revoke(self, token_id: str) -> None:
        seen, unshared = (*self.record.seen, token_id), (*self.record.unshared, token_id)
        self.record = TokenRecord(index=self.record.index, seen=seen, unshared=unshared)
        assert self.held is not None
        self.held = [each for each in self.held if each.id != token_id]


@given(st.integers(0, 2**32), st.integers(1, 60))
def test_all_nodes_converge_on_the_tokens_that_were_created_and_not_revoked(seed: int, steps: int) -> None:
    random = Random(seed)
    nodes = [ModelNode() for _ in range(3)]
    shared, index = SharedTokens(), 0
    made: list[Token] = []
    revoked: set[str] = set()
    lost = False
    for _ in range(steps):
        node = random.choice(nodes)
        what = random.random()
        if what < 0.25:
            made.append(token(len(made)))
            node.held = [*(node.held or ()), made[-1]]
        elif what < 0.45 and node.held:
            gone = random.choice(node.held).id
            node.revoke(gone)
            revoked.add(gone)
        elif what < 0.47:
            node.held, lost = None, True
        else:
            proposed = node.poll(shared, dies=random.random() < 0.3)
            if proposed is not None and random.random() < 0.8:  # One proposal in five is lost.
                index += 1
                shared = decode_shared(encode_shared(change(shared, proposed, index)))
    for node in nodes * 2:
        proposed = node.poll(shared)
        assert proposed is not None
        index += 1
        shared = change(shared, proposed, index)
    wanted = {each.id for each in made} - revoked
    for node in nodes:
        assert node.poll(shared) == ChangeTokens([], [])
        held = {each.id for each in node.held or ()}
        assert held == {each.id for each in shared.tokens}
        assert held <= wanted if lost else held == wanted, "tokens may be lost only with a removed file"


def test_shared_tokens_have_a_size_limit_that_never_blocks_a_revocation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(shared_tokens, "TOKENS_BYTES_MAX", 1_000)
    monkeypatch.setattr(shared_tokens, "REVOKED_MAX", 3)
    many = [token(number) for number in range(50)]
    full = change(SharedTokens(), ChangeTokens(many, []), 1)
    assert 1 < len(full.tokens) < 10
    assert shared_tokens.fitting(full.tokens, many) == []
    after = change(full, ChangeTokens([], [each.id for each in many]), 2)
    assert after == SharedTokens(2, (), tuple(each.id for each in many[-3:]))


def test_an_old_token_file_cannot_bring_back_a_token_whose_revocation_is_forgotten(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(shared_tokens, "REVOKED_MAX", 2)
    away, seeded = ModelNode(), ModelNode()
    shared = change(SharedTokens(), ChangeTokens([token(0)], []), 1)
    away.poll(shared)
    seeded.held = [token(0)]
    shared = change(shared, ChangeTokens([], [token(number).id for number in range(3)]), 2)
    for node in (away, seeded):
        assert (node.poll(shared), node.held) == (ChangeTokens([], []), [])
        node.held = [token(9)]
        assert node.poll(shared) == ChangeTokens([token(9)], [])
