"""Tests for forming a new cluster: which node starts it, when the others agree, and what status they report."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec
import pytest

from shoal.cluster.bootstrap import ASK_AGAIN_MS, CANDIDATES_MAX, OUTBOX_MAX, STABLE_MS, Bootstrap
from shoal.cluster.bootstrap_messages import (
    MESSAGE_BYTES_MAX,
    AskGrant,
    Begin,
    BootstrapGrant,
    Promise,
    Refuse,
    decode,
    encode,
    load_promise,
    members_hash,
    save_promise,
)
from shoal.consensus.log_io import configuration_record
from shoal.errors import StorageError
from shoal.raft.log import Configuration, Kind
from shoal.raft.membership import MEMBERS_MAX
from shoal.system.node_files import BOOTSTRAP_FILE
from tests.support.fixtures.bootstrap import BootstrapNetwork, BootstrapNode, candidate

MEMBERS = tuple(candidate(name).member() for name in "abc")
ALL = ["a", "b", "c"]


def waiting(name: str, expect: int = 3, *others: str) -> Bootstrap:
    machine = Bootstrap(candidate(name), expect)
    for other in others:
        machine.receive(candidate(other), 0)
    machine.handle_deadline(STABLE_MS)
    return machine


def promised(name: str, *, begun: bool = False) -> Bootstrap:
    return Bootstrap(candidate(name), 3, Promise(MEMBERS, begun))


class TestClusterFormation:
    """All nodes are present and no message is lost."""

    def test_all_nodes_form_the_same_cluster(self) -> None:
        fleet = BootstrapNetwork("c", "a", "b")
        fleet.meet_all()
        fleet.settle()
        assert fleet.groups() == [ALL] * 3
        assert len(fleet.begun) == 1

    def test_nine_nodes_form_a_cluster(self) -> None:
        fleet = BootstrapNetwork(*"abcdefghi")
        fleet.meet_all()
        fleet.settle()
        assert fleet.groups() == [list("abcdefghi")] * MEMBERS_MAX

    def test_the_first_record_is_the_configuration_with_all_members(self) -> None:
        kind, index, term, payload = configuration_record(Configuration(MEMBERS))
        assert (kind, index, term) == (Kind.CONFIGURATION, 1, 0)
        assert msgspec.msgpack.decode(payload, type=Configuration) == Configuration(MEMBERS)

    def test_only_the_node_with_the_lowest_name_requests_grants(self) -> None:
        assert waiting("a", 3, "b", "c").to_save == Promise(MEMBERS)
        other = waiting("b", 3, "a", "c")
        assert (other.to_save, other.ready(), other.deadline_ms) == (None, [], None)

    def test_nothing_is_sent_before_the_promise_is_durable(self) -> None:
        machine = waiting("a", 3, "b", "c")
        assert machine.ready() == []
        promise = machine.to_save
        assert promise is not None
        # `saved` compares by identity, so it ignores this equal copy of `promise`.
        machine.saved(Promise(MEMBERS))
        assert machine.ready() == []
        machine.saved(promise)
        assert machine.ready() == [("b", AskGrant(MEMBERS)), ("c", AskGrant(MEMBERS))]

    def test_a_cluster_begins_only_when_the_decision_is_durable(self) -> None:
        machine = promised("a")
        for name in "bc":
            machine.step(name, BootstrapGrant(members_hash(MEMBERS)), 0)
        assert (machine.begun, machine.ready()) == (None, [])
        promise = machine.to_save
        assert promise == Promise(MEMBERS, begun=True)
        machine.saved(promise)
        assert machine.begun == MEMBERS
        assert machine.ready() == [("b", Begin(MEMBERS)), ("c", Begin(MEMBERS))]


class TestGrants:
    """The rules by which a node grants or refuses another node's request to bootstrap a cluster."""

    def asked(self, machine: Bootstrap, sender: str = "a", members: tuple = MEMBERS) -> object:  # type: ignore[type-arg] # a tuple of members
        machine.step(sender, AskGrant(members), 0)
        if machine.to_save is not None:
            machine.saved(machine.to_save)
        ((to, response),) = machine.ready()
        assert to == sender
        return response

    def test_a_request_is_granted_if_all_members_are_known(self) -> None:
        assert self.asked(waiting("b", 3, "a", "c")) == BootstrapGrant(members_hash(MEMBERS))

    def test_a_request_with_an_undiscovered_member_is_refused(self) -> None:
        response = self.asked(waiting("b", 3, "a"))
        assert isinstance(response, Refuse)
        assert "waiting for 1 more" in response.reason

    def test_a_member_list_other_than_the_promised_one_is_always_refused(self) -> None:
        machine = promised("b")
        other = tuple(candidate(name).member() for name in "abd")
        assert self.asked(machine, "a", other) == Refuse("b has already promised to join another cluster")
        assert self.asked(machine) == BootstrapGrant(members_hash(MEMBERS))

    @pytest.mark.parametrize("change", ["incarnation", "key_hash", "voter", "witness"])
    def test_a_member_that_differs_from_the_discovered_one_is_refused(self, change: str) -> None:
        wrong = {"incarnation": b"other", "key_hash": b"other", "voter": False, "witness": True}
        for index in range(3):
            members = list(MEMBERS)
            members[index] = msgspec.structs.replace(members[index], **{change: wrong[change]})
            assert isinstance(self.asked(waiting("b", 3, "a", "c"), "a", tuple(members)), Refuse)

    def test_addresses_may_differ_and_the_initiators_are_kept(self) -> None:
        members = (msgspec.structs.replace(MEMBERS[0], addresses=("new:1",)), *MEMBERS[1:])
        assert self.asked(waiting("b", 3, "a", "c"), "a", members) == BootstrapGrant(members_hash(members))

    @pytest.mark.parametrize("members", [MEMBERS[:2], MEMBERS[::-1], (*MEMBERS, MEMBERS[2]), MEMBERS[1:]])
    def test_an_incomplete_or_unsorted_member_list_is_refused(self, members: tuple) -> None:  # type: ignore[type-arg] # a tuple of members
        assert isinstance(self.asked(waiting("b", 3, "a", "c"), "a", members), Refuse)

    def test_only_the_node_with_the_lowest_name_gets_a_grant(self) -> None:
        assert self.asked(waiting("b", 3, "a", "c"), "c") == Refuse("a has to start the cluster, not c")

    def test_a_node_with_data_promises_nothing(self) -> None:
        machine = Bootstrap(candidate("b", empty=False), 3)
        for name in "ac":
            machine.receive(candidate(name), 0)
        response = self.asked(machine)
        assert isinstance(response, Refuse)
        assert "contains data" in response.reason

    def test_a_candidate_of_an_earlier_incarnation_no_longer_counts(self) -> None:
        fleet = BootstrapNetwork("a", "b", "c")
        fleet.meet_all()
        fleet.boards["c"].wipe("c")
        fleet.settle()
        assert fleet.begun == set()
        assert "c was wiped" not in fleet.boards["a"].machine.status()
        fleet.meet("a", "c")
        assert "c was wiped" in fleet.boards["a"].machine.status()


class TestInitiator:
    """The node that initiates a bootstrap needs the other members' consent (`BootstrapGrant`).

    It must ignore grants that are invalid.
    """

    def test_grants_for_other_lists_and_from_non_members_do_not_count(self) -> None:
        machine = promised("a")
        machine.step("b", BootstrapGrant(members_hash(MEMBERS)), 0)
        machine.step("b", BootstrapGrant(members_hash(MEMBERS)), 0)
        machine.step("c", BootstrapGrant(b"\0" * 32), 0)
        machine.step("d", BootstrapGrant(members_hash(MEMBERS)), 0)
        machine.step("a", BootstrapGrant(members_hash(MEMBERS)), 0)
        assert machine.to_save is None

    def test_only_the_initiator_begins_the_cluster_after_grants(self) -> None:
        machine = promised("b")
        for name in "ac":
            machine.step(name, BootstrapGrant(members_hash(MEMBERS)), 0)
        assert machine.to_save is None

    def test_the_request_is_repeated_to_members_that_have_not_responded(self) -> None:
        machine = promised("a")
        machine.handle_deadline(5)
        assert [to for to, _ in machine.ready()] == ["b", "c"]
        machine.step("b", BootstrapGrant(members_hash(MEMBERS)), 6)
        assert machine.deadline_ms == 5 + ASK_AGAIN_MS
        machine.handle_deadline(4 + ASK_AGAIN_MS)
        assert machine.ready() == []
        machine.handle_deadline(5 + ASK_AGAIN_MS)
        assert machine.ready() == [("c", AskGrant(MEMBERS))]


class TestBegin:
    """The `Begin` message, which announces that the cluster has formed."""

    def test_begin_is_accepted_only_from_a_member_and_for_the_promised_list(self) -> None:
        for sender, members, begins in [
            ("a", MEMBERS, True),
            ("c", MEMBERS, True),
            ("d", MEMBERS, False),
            ("a", MEMBERS[:2], False),
        ]:
            machine = promised("b")
            machine.step(sender, Begin(members), 0)
            assert (machine.to_save is not None) is begins

    def test_begin_is_ignored_without_a_promise(self) -> None:
        machine = waiting("b", 3, "a", "c")
        machine.step("a", Begin(MEMBERS), 0)
        assert machine.to_save is None

    def test_a_node_that_has_begun_sends_begin_to_members_that_missed_it(self) -> None:
        machine = promised("c", begun=True)
        machine.step("b", BootstrapGrant(members_hash(MEMBERS)), 0)
        machine.step("a", AskGrant(MEMBERS), 0)
        assert machine.ready() == [("b", Begin(MEMBERS)), ("a", Begin(MEMBERS))]

    def test_a_waiting_member_contacts_all_other_members(self) -> None:
        machine = promised("b")
        machine.handle_deadline(0)
        assert [to for to, _ in machine.ready()] == ["a", "c"]

    def test_a_node_that_has_begun_has_no_deadline(self) -> None:
        machine = promised("b", begun=True)
        assert (machine.deadline_ms, machine.begun) == (None, MEMBERS)

    def test_the_initiator_may_be_wiped_after_it_began(self) -> None:
        fleet = BootstrapNetwork("a", "b", "c")
        fleet.boards["a"].crash()
        for name in ("b", "c"):
            fleet.boards[name].saved = Promise(MEMBERS, begun=name == "c")
            fleet.boards[name].crash()
        fleet.settle()
        assert fleet.groups() == [[], ALL, ALL]


class TestCounts:
    """Tests for bootstrapping with too few nodes, too many nodes, or nodes of other clusters."""

    def test_more_nodes_than_expected_form_no_cluster_and_report_why(self) -> None:
        fleet = BootstrapNetwork("a", "b", "c", "d", expect=3)
        fleet.meet_all()
        fleet.settle()
        assert fleet.groups() == [[]] * 4
        expected = "4 of 3 nodes are known: a, b, c, d, more than bootstrap_expect, so no cluster is formed"
        assert all(node.machine.status().startswith(expected) for node in fleet.boards.values())

    def test_grants_are_requested_only_when_the_candidates_are_stable(self) -> None:
        machine = Bootstrap(candidate("a"), 3)
        for at_ms, name in ((0, "b"), (10, "c"), (20, "d")):
            machine.receive(candidate(name), at_ms)
        assert machine.deadline_ms is None
        machine.lost("d", 30)
        machine.receive(candidate("c"), 500)  # Hearing from c again does not restart the STABLE_MS wait.
        assert machine.deadline_ms == 30 + STABLE_MS
        machine.handle_deadline(29 + STABLE_MS)
        assert machine.to_save is None
        machine.handle_deadline(30 + STABLE_MS)
        assert machine.to_save == Promise(MEMBERS)

    def test_a_surplus_node_that_leaves_is_forgotten(self) -> None:
        machine = Bootstrap(candidate("b"), 3)
        for name in "acd":
            machine.receive(candidate(name), 0)
        machine.lost("d", 0)
        machine.lost("b", 0)
        assert "waiting for a, the first by name, to start" in machine.status()

    def test_only_nodes_with_the_same_cluster_id_count(self) -> None:
        machine = Bootstrap(candidate("b", cluster_id="reef"), 3)
        for name, cluster_id in (("a", "pond"), ("c", "reef"), ("d", ""), ("e", "pond")):
            machine.receive(candidate(name, cluster_id=cluster_id), 0)
        assert "2 of 3 nodes are known: b, c; waiting for 1 more" in machine.status()
        assert "with another cluster_id: a, d, e" in machine.status()
        machine.receive(candidate("f", cluster_id="reef"), 0)
        machine.handle_deadline(STABLE_MS)
        assert machine.to_save is not None
        assert [member.node_id for member in machine.to_save.members] == ["b", "c", "f"]

    def test_no_new_cluster_forms_where_one_exists(self) -> None:
        machine = waiting("a", 3, "b")
        machine.receive(candidate("c", empty=False, cluster_id="reef"), 0)
        machine.handle_deadline(STABLE_MS)
        assert machine.to_save is None
        assert "c already contain data: add this node" in machine.status()

    def test_the_status_names_who_has_not_promised_and_why(self) -> None:
        machine = promised("a")
        machine.step("b", Refuse("b: is busy"), 0)
        machine.step("d", Refuse("is no member"), 0)
        assert machine.status() == ("the cluster of a, b, c waits for b, c to agree; b refuses: b: is busy")
        machine.step("b", BootstrapGrant(members_hash(MEMBERS)), 0)
        assert machine.status() == "the cluster of a, b, c waits for c to agree"

    def test_the_status_of_nodes_other_than_the_initiator(self) -> None:
        assert "waits for it to begin" in promised("b").status()
        assert promised("b", begun=True).status() == "the cluster of a, b, c has begun"

    def test_memory_is_bounded(self) -> None:
        machine = waiting("z", 9)
        for number in range(1000):
            machine.receive(candidate(f"n{number}"), 0)
            machine.step(f"n{number}", AskGrant(MEMBERS), 0)
        assert len(machine._candidates) == CANDIDATES_MAX
        assert len(machine.ready()) == OUTBOX_MAX


class TestRestart:
    """The state after a crash."""

    def test_a_promise_that_was_not_saved_was_never_sent(self) -> None:
        node = BootstrapNode("a", 3)
        for name in "bc":
            node.machine.receive(candidate(name), 0)
        node.machine.handle_deadline(STABLE_MS)
        assert node.machine.to_save is not None
        node.crash()
        assert node.saved is None
        assert node.machine.ready() == []

    def test_a_restarted_initiator_asks_for_the_very_same_list(self) -> None:
        own = candidate("a", addresses=("moved:1",))
        machine = Bootstrap(own, 3, Promise(MEMBERS))
        machine.handle_deadline(0)
        assert machine.ready()[0] == ("b", AskGrant(MEMBERS))

    def test_the_promise_of_an_earlier_incarnation_is_void(self) -> None:
        machine = Bootstrap(candidate("b", run=2), 3, Promise(MEMBERS, begun=True))
        assert (machine.begun, machine.deadline_ms) == (None, None)
        assert "1 of 3 nodes are known: b" in machine.status()

    def test_a_new_key_alone_does_not_release_a_node_from_its_promise(self) -> None:
        own = msgspec.structs.replace(candidate("b"), key_hash=b"new")
        machine = Bootstrap(own, 3, Promise(MEMBERS))
        assert "b was wiped or replaced" in machine.status()


class TestFile:
    """`bootstrap.json`."""

    def test_a_saved_promise_is_loaded(self, tmp_path: Path) -> None:
        assert load_promise(tmp_path) is None
        for promise in (Promise(MEMBERS), Promise(MEMBERS, begun=True)):
            save_promise(tmp_path, promise)
            assert load_promise(tmp_path) == promise

    def test_a_damaged_file_is_refused_with_the_remedy(self, tmp_path: Path) -> None:
        save_promise(tmp_path, Promise(MEMBERS))
        path = tmp_path / BOOTSTRAP_FILE
        whole = path.read_bytes()
        for damaged in (
            b"",
            whole[:-10],
            whole.replace(b"false", b"true"),
            whole.replace(b"a:4590", b"x:4590"),
        ):
            path.write_bytes(damaged)
            with pytest.raises(StorageError, match="move its whole data directory aside"):
                load_promise(tmp_path)

    def test_the_file_is_synced_before_the_rename_and_the_directory_after_it(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        calls: list[str] = []
        fsync, replace = os.fsync, Path.replace

        def seen_fsync(descriptor: int) -> None:
            calls.append(f"fsync {Path(f'/proc/self/fd/{descriptor}').readlink().name}")
            fsync(descriptor)

        def seen_replace(self: Path, target: Path) -> Path:
            calls.append("replace")
            return replace(self, target)

        monkeypatch.setattr(os, "fsync", seen_fsync)
        monkeypatch.setattr(Path, "replace", seen_replace)
        save_promise(tmp_path / "data", Promise(MEMBERS))
        assert calls == [f"fsync {BOOTSTRAP_FILE}.new", "replace", "fsync data"]


def test_bootstrap_messages_survive_encoding_and_decoding() -> None:
    for message in (
        AskGrant(MEMBERS),
        Begin(MEMBERS),
        BootstrapGrant(members_hash(MEMBERS)),
        Refuse("not now"),
    ):
        assert decode(encode(message)) == message


@pytest.mark.parametrize(
    "message",
    [
        AskGrant(()),
        AskGrant(MEMBERS[:1]),
        Begin(MEMBERS * 4),
        AskGrant((MEMBERS[0], msgspec.structs.replace(MEMBERS[1], node_id=""))),
        AskGrant((MEMBERS[0], msgspec.structs.replace(MEMBERS[1], node_id="b\n"))),
        AskGrant((MEMBERS[0], msgspec.structs.replace(MEMBERS[1], incarnation=b"x" * 65))),
        AskGrant((MEMBERS[0], msgspec.structs.replace(MEMBERS[1], addresses=("a:1",) * 9))),
        AskGrant((MEMBERS[0], msgspec.structs.replace(MEMBERS[1], url="x" * 301))),
        BootstrapGrant(b"short"),
        Refuse("x" * 301),
        Refuse("\x1b[2J"),
        Refuse("x" * MESSAGE_BYTES_MAX),
    ],
)
def test_an_invalid_message_decodes_to_none(message: object) -> None:
    assert decode(encode(message)) is None  # type: ignore[arg-type] # wrong on purpose
