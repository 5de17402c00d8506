"""Log replication: what a follower accepts, what a leader commits, and flow control. Each test covers one rule."""

from __future__ import annotations

import pytest

from shoal.cluster.codec import decode_message, encode_message
from shoal.raft.errors import Forked, ProtocolViolation
from shoal.raft.messages import NO_OP, NORMAL, Append, Appended, AskArrived, Behind, Entry
from shoal.raft.progress import IN_FLIGHT_BYTES, IN_FLIGHT_MESSAGES
from tests.support.raft.cluster import Cluster, Sent, configuration, incarnation, led_by_a


def append(term: int, prev: tuple[int, int], *entries: tuple[int, int], commit: int = 1) -> Append:
    """Returns a leader's Append. `prev` and the entries are given as (index, term)."""
    made = [Entry(index, of, NORMAL, f"{index}/{of}".encode()) for index, of in entries]
    return Append(term, *prev, made, commit, 0, 1_000)


def ack(name: str, term: int, matched: int, *reject: int) -> Appended:
    return Appended(term, matched, 0, 1_000, *(reject or (0, 0, 0)), incarnation(name))


def acks(cluster: Cluster, sender: str) -> list[Appended]:
    return [sent.message for sent in cluster.take(Appended, sender)]


# -- a follower -----------------------------------------------------------------------------------


def test_duplicate_entries_do_not_truncate_the_log() -> None:
    """Only a conflicting entry may truncate the log, because later entries may already be acknowledged.

    See the Raft paper, figure 2, AppendEntries rule 3.
    """
    cluster = Cluster(logs={"B": [2, 2, 2]})
    cluster.inject("B", "A", append(2, (1, 1), (2, 2)))
    cluster.inject("B", "A", append(2, (1, 1)))
    assert cluster.terms("B") == [1, 2, 2, 2]
    assert [e.term for e in cluster.boards["B"].journal.entries] == [1, 2, 2, 2]


def test_an_entry_of_another_term_replaces_the_log_from_there_on() -> None:
    """Checks AppendEntries steps 3 and 4 in figure 2 of the Raft paper, both in memory and on disk."""
    cluster = Cluster(logs={"B": [2, 2, 2, 2]})
    cluster.inject("B", "A", append(3, (1, 1), (2, 2), (3, 3)))
    assert cluster.terms("B") == [1, 2, 3]
    assert [e.term for e in cluster.boards["B"].journal.entries] == [1, 2, 3]
    assert [a.matched for a in acks(cluster, "B")] == [3]


def test_what_is_committed_is_never_replaced() -> None:
    """Raft paper 5.4.3: a follower refuses an Append whose entries, or previous term, contradict a committed entry."""
    cluster = Cluster(logs={"B": [2, 2, 2]})
    cluster.inject("B", "A", append(2, (4, 2), commit=3))
    assert cluster["B"].log.commit == 3
    for message in (append(3, (2, 2), (3, 3)), append(3, (3, 3), (4, 3)), append(3, (1, 1), (2, 3))):
        with pytest.raises(Forked):
            cluster.inject("B", "A", message)
    with pytest.raises(ProtocolViolation):
        cluster["B"].log.merge(2, append(3, (2, 2), (3, 3)).entries)
    assert cluster.terms("B") == [1, 2, 2, 2]


def test_entries_with_a_hole_are_refused() -> None:
    """A message whose entries are not consecutive is a protocol violation, since only a bug can produce it."""
    cluster = Cluster()
    with pytest.raises(ProtocolViolation, match="entry 4 arrived instead of 3"):
        cluster.inject("B", "A", append(2, (1, 1), (2, 2), (4, 2)))


def test_a_follower_commits_only_entries_known_to_match() -> None:
    """A follower commits no further than the last entry that the leader sent (Raft paper, figure 2).

    Any later entries in the follower's log may come from another leader.
    """
    cluster = Cluster(logs={"B": [2, 2, 2]})
    cluster.inject("B", "A", append(3, (1, 1), commit=4))
    assert cluster["B"].log.commit == 1
    assert cluster.boards["B"].commands == []
    cluster.inject("B", "A", append(3, (1, 1), (2, 3), commit=4))
    assert cluster["B"].log.commit == 2
    cluster = Cluster(logs={"B": [2, 2, 2]})
    cluster.inject("B", "A", append(3, (1, 1), (2, 2), commit=4))
    assert (cluster["B"].log.commit, cluster.boards["B"].applied) == (2, 2)


def test_a_follower_acknowledges_only_entries_known_to_match() -> None:
    """Raft paper 5.3: a follower's durable entries from an old leader may differ from the new leader's entries."""
    cluster = Cluster(logs={"B": [2, 2, 2]})
    cluster.inject("B", "A", append(3, (1, 1)))
    cluster.inject("B", "A", append(3, (1, 1), (2, 2)))
    assert [a.matched for a in acks(cluster, "B")] == [1, 2]


def test_a_match_with_an_old_leader_does_not_count_for_a_new_one() -> None:
    """A follower's match index must be reset for a new leader, whose log may differ (Raft paper, 5.3)."""
    cluster = Cluster(logs={"B": [2, 2, 2]})
    cluster.inject("B", "A", append(2, (4, 2)))
    cluster.inject("B", "C", append(3, (2, 2)))
    assert [a.matched for a in acks(cluster, "B")] == [4, 2]


def test_an_append_that_does_not_match_the_log_changes_nothing() -> None:
    """Paper, figure 2, AppendEntries 2."""
    cluster = Cluster(logs={"B": [2, 2]})
    cluster.inject("B", "A", append(3, (5, 3), (6, 3), commit=6))
    cluster.inject("B", "A", append(3, (3, 3), (4, 3), commit=6))
    assert cluster.terms("B") == [1, 2, 2]
    assert cluster["B"].log.commit == 1
    assert [(a.matched, a.rejected) for a in acks(cluster, "B")] == [(0, 5), (0, 3)]


def test_duplicated_and_reordered_messages_do_no_harm() -> None:
    """Paper 5.3: AppendEntries is idempotent."""
    cluster = led_by_a()
    for _ in range(3):
        cluster.propose("A")
    sent = cluster.take(Append, to="B")
    assert len(sent) == 3
    for message in [*reversed(sent), *sent, *reversed(sent)]:
        cluster.step(message)
    cluster.run(600)
    assert cluster.terms("B") == cluster.terms("A")
    assert cluster.commits() == {"A": 5, "B": 5, "C": 5}


def test_entries_before_the_start_of_the_log_count_as_committed() -> None:
    """Raft paper, section 7: entries in a snapshot are committed, so they match every leader's log."""
    cluster = Cluster(logs={"B": [1, 1, 2, 2]})
    cluster.inject("B", "A", append(2, (5, 2), commit=5))
    cluster.take()
    cluster.compact("B", 5)
    cluster.inject("B", "A", append(2, (1, 1), (2, 1), (3, 1), commit=5))
    cluster.inject("B", "A", append(2, (2, 1), (3, 1), (4, 2), (5, 2), (6, 2), commit=6))
    assert [a.matched for a in acks(cluster, "B")] == [5, 6]
    assert cluster["B"].log.commit == 6


# -- a leader -------------------------------------------------------------------------------------


def test_a_new_leader_begins_with_an_entry_of_its_term() -> None:
    """Raft paper, section 8, and thesis 6.4: a new leader sends a no-op before any heartbeat is answered."""
    cluster = Cluster(logs={"A": [1, 1], "B": [1, 1], "C": [1, 1]})
    cluster.due("A")
    cluster.deliver(rounds=4)
    [first, _] = cluster.waiting(Append)
    assert [(e.index, e.term, e.kind) for e in first.entries] == [(4, 2, NO_OP)]


def test_figure_8_entries_of_an_old_term_are_not_committed_by_counting() -> None:
    """Raft paper 5.4.2, figure 8: an entry of an old term is not committed just because a majority holds it.

    Here a majority holds an entry of term 2, but the leader of term 3 could still replace that entry.
    """
    cluster = Cluster("ABCDE", logs={"A": [2], "B": [2], "E": [3]}, terms=dict.fromkeys("ABCDE", 3))
    cluster.cut("E")
    cluster.due("A")
    cluster.deliver(rounds=4)
    cluster.take()
    assert cluster["A"].role == "leader"
    cluster.inject("A", "B", ack("B", 4, 2))
    cluster.inject("A", "C", ack("C", 4, 2))
    assert cluster["A"].log.commit == 1, "2/2 is on a majority, but of an old term"
    cluster.inject("A", "B", ack("B", 4, 3))
    cluster.inject("A", "C", ack("C", 4, 3))
    assert cluster["A"].log.commit == 3, "an entry of the leader's term commits all earlier entries"


def test_a_quorum_commits_and_less_does_not() -> None:
    """An entry is committed once a majority has it (Raft paper, 5.3). Tested with five voters and with four."""
    for names, needed in (("ABCDE", 2), ("ABCD", 2)):
        cluster = led_by_a(names)
        index = cluster.propose("A")
        cluster.take()
        for count, name in enumerate(names[1:], 1):
            cluster.inject("A", name, ack(name, 2, index))
            assert (cluster["A"].log.commit == index) is (count >= needed)


def test_a_learner_does_not_count() -> None:
    """Thesis 4.2.1."""
    cluster = led_by_a("ABCDE", members=configuration("ABC", "DE"))
    index = cluster.propose("A")
    for learner in "DE":
        cluster.deliver(Append, to=learner)
        cluster.deliver(Appended, sender=learner)
    assert cluster["A"].followers()["D"][0] == index
    assert cluster["A"].log.commit == index - 1
    cluster.cut("B", "C")
    cluster.run(2_100)
    assert cluster["A"].role != "leader"


def test_a_stale_acknowledgement_of_another_term_does_not_count() -> None:
    """An acknowledgement from term 1 may refer to an entry that has since been replaced (tests/evidence, S3)."""
    cluster = led_by_a()
    index = cluster.propose("A")
    cluster.take()
    cluster.inject("A", "B", ack("B", 1, index))
    assert cluster["A"].log.commit == index - 1
    assert cluster["A"].followers()["B"][0] == index - 1
    cluster.inject("A", "B", ack("B", 2, index))
    assert cluster["A"].log.commit == index


def test_a_stale_rejection_does_not_send_again_what_is_acknowledged() -> None:
    """A delayed response must not lower the match index (tests/evidence, S2)."""
    cluster = led_by_a()
    for _ in range(5):
        cluster.propose("A")
        cluster.deliver()
    matched = cluster["A"].followers()["B"][0]
    for rejected in range(1, matched + 1):
        cluster.inject("A", "B", ack("B", 2, 0, rejected, 1, 1))
    assert cluster["A"].followers()["B"][0] == matched
    cluster.propose("A")
    cluster.propose("A")
    assert [m.prev_index for m in cluster.waiting(Append, to="B")] == [matched, matched + 1], (
        "entries are still pipelined"
    )


def test_a_stale_rejection_does_not_move_a_probe() -> None:
    """A stale rejection must not change the log index at which the leader next probes the follower."""
    cluster = Cluster(logs={"A": [1] * 6}, terms=dict.fromkeys("ABC", 2))
    cluster.due("A")
    cluster.deliver(rounds=4)
    cluster.take()
    cluster.inject("A", "B", ack("B", 3, 0, 3, 1, 1))  # Stale: B rejects index 3, but A probes index 7.
    assert cluster.waiting(Append, to="B") == []
    cluster.inject("A", "B", ack("B", 3, 0, 7, 5, 1))
    assert [m.prev_index for m in cluster.waiting(Append, to="B")] == [5]


def test_a_member_that_has_lost_entries_is_sent_them_again() -> None:
    """The member's SD card was restored from an old copy, and the same leader is still in office."""
    cluster = Cluster()
    cluster.due("A")
    cluster.deliver(rounds=4)
    for _ in range(5):
        cluster.propose("A")
        cluster.deliver(rounds=2)
    assert cluster["A"].followers()["B"][0] == cluster["A"].log.last_index
    cluster["A"].has_forgotten("B", 0)
    assert cluster["A"].followers()["B"][0] == 0
    cluster.take()
    last = cluster["A"].log.last_index
    cluster.inject("A", "B", ack("B", cluster["A"].term, 0, last, 2, cluster["A"].log.term_at(2)))
    assert [m.prev_index for m in cluster.waiting(Append, to="B")] == [2]


def test_one_message_is_in_flight_until_the_logs_match() -> None:
    """As in etcd-raft, the leader probes a follower first, so that a node that is down is not flooded with entries."""
    cluster = Cluster()
    cluster.due("A")
    cluster.deliver(rounds=4)
    for _ in range(5):
        cluster.propose("A")
    [probe] = cluster.waiting(Append, to="B")
    assert len(probe.entries) == 1
    cluster.deliver()
    cluster.propose("A")
    cluster.propose("A")
    assert [len(m.entries) for m in cluster.waiting(Append, to="B")] == [1, 1]


def test_the_number_of_messages_in_flight_is_limited() -> None:
    """The limit bounds the memory used for a member that does not respond."""
    cluster = led_by_a()
    for _ in range(IN_FLIGHT_MESSAGES + 10):
        cluster.propose("A")
    sent = cluster.take(Append, to="B")
    assert len(sent) == IN_FLIGHT_MESSAGES
    cluster.step(sent[0])
    cluster.deliver(Appended, "B")
    assert [len(m.entries) for m in cluster.waiting(Append, to="B")] == [10]


def test_the_number_of_bytes_in_flight_is_limited() -> None:
    """In addition to the total limit, each message is limited to about one megabyte."""
    cluster = led_by_a()
    size = 700_000
    for _ in range(20):
        cluster.propose("A", b"x" * size)
    sent = cluster.waiting(Append, to="B")
    assert all(len(m.entries) == 1 for m in sent)
    assert (len(sent) - 1) * size < IN_FLIGHT_BYTES <= len(sent) * size
    cluster.deliver()
    assert cluster["A"].followers()["B"][0] == cluster["A"].log.last_index


@pytest.mark.parametrize(
    "theirs",
    [
        [1, 1, 4],  # (a) and (b) of figure 7: entries are missing
        [1, 1, 4, 4, 5, 5, 6, 6, 6, 6],  # (c): there are more
        [1, 1, 4, 4, 5, 5, 6, 6, 7, 7],  # (d)
        [1, 1, 4, 4, 4, 4],  # (e): both
        [1, 1, 2, 2, 2, 3, 3, 3, 3, 3],  # (f)
    ],
)
def test_figure_7_every_log_is_repaired_in_few_rounds(theirs: list[int]) -> None:
    """Paper 5.3, figure 7: each rejection skips a whole conflicting term, not a single entry."""
    ours = [1, 1, 4, 4, 5, 5, 6, 6, 6]
    cluster = Cluster(logs={"A": ours, "B": theirs, "C": ours}, terms=dict.fromkeys("ABC", 7))
    cluster.cut("B")
    cluster.elect("A")
    cluster.heal()
    cluster.due("A")
    rejected = 0
    while cluster.wire:
        rejected += sum(bool(m.rejected) for m in cluster.waiting(Appended, "B"))
        cluster.deliver(rounds=1)
    assert cluster.terms("B") == cluster.terms("A")
    assert rejected <= 3


@pytest.mark.parametrize("theirs", [2, 9])
def test_a_conflict_is_skipped_by_terms_not_entry_by_entry(theirs: int) -> None:
    """Paper 5.3: one rejection skips a whole term, whether the follower's term is lower or higher than the leader's."""
    logs = {"A": [1] + [5] * 50, "B": [1] + [theirs] * 60, "C": [1] + [5] * 50}
    cluster = Cluster(logs=logs, terms=dict.fromkeys("ABC", 9))
    cluster.cut("B")
    cluster.elect("A")
    cluster.heal()
    cluster.due("A")
    rounds = 0
    while cluster.wire:
        cluster.deliver(rounds=1)
        rounds += 1
    assert cluster.terms("B") == cluster.terms("A")
    assert rounds <= 6


def test_a_heartbeat_that_overtakes_entries_causes_no_retransmission() -> None:
    """Heartbeats use a separate connection from log entries, and so can arrive first.

    A heartbeat therefore refers only to a log index that the follower is known to have.
    """
    cluster = led_by_a()
    late = [cluster.propose("A"), *cluster.take(Append, to="B")][1:]
    cluster.due("A")
    late += cluster.take(AskArrived, to="B")
    cluster.deliver(Append, to="B")
    assert [a.rejected for a in cluster.waiting(Appended, "B")] == [0]
    for sent in late:
        cluster.step(sent)
    cluster.deliver()
    assert cluster["A"].followers()["B"][0] == cluster["A"].log.last_index


def with_entries(cluster: Cluster, to: str) -> list[Append]:
    return [message for message in cluster.waiting(Append, to=to) if message.entries]


def beat_past_the_queue(cluster: Cluster, queue: list[Sent], times: int) -> None:
    """Exchange heartbeats, while entries and questions for B wait in `queue`, as on a slow bulk connection."""
    for _ in range(times):
        cluster.due("A")
        while cluster.wire:
            sent = cluster.wire.pop(0)
            is_bulk = isinstance(sent.message, AskArrived) or getattr(sent.message, "entries", None)
            if is_bulk and sent.to == "B":
                queue.append(sent)
            else:
                cluster.step(sent)


def test_lost_entries_are_sent_again_at_the_next_heartbeat() -> None:
    cluster = led_by_a()
    cluster.propose("A")
    cluster.propose("A")
    cluster.take(to="B")
    cluster.deliver()
    cluster.due("A")
    cluster.deliver(rounds=2)
    assert [len(m.entries) for m in with_entries(cluster, "B")] == [2]
    assert with_entries(cluster, "C") == []


def test_a_lost_probe_is_sent_again_as_it_was() -> None:
    """The leader resends the lost Append, rather than going back to the start of a possibly huge log."""
    cluster = Cluster(logs={name: [1] * 20 for name in "ABC"})
    cluster.due("A")
    cluster.deliver(rounds=4)
    [probe] = [sent.message for sent in cluster.take(Append, to="B")]
    queue: list[Sent] = []
    beat_past_the_queue(cluster, queue, 3)
    cluster.step(queue[0])
    cluster.deliver(Appended)
    assert [(m.prev_index, m.entries) for m in with_entries(cluster, "B")] == [
        (probe.prev_index, probe.entries)
    ]


@pytest.mark.parametrize("probes", [False, True])
def test_entries_on_a_slow_link_are_sent_once(probes: bool) -> None:
    cluster = Cluster()
    cluster.due("A")
    if probes:
        cluster.deliver(rounds=4)
    else:
        cluster.deliver()
        cluster.propose("A")
    queue = cluster.take(Append, to="B")
    beat_past_the_queue(cluster, queue, 40)
    assert sum(len(sent.message.entries) for sent in queue) == 1
    for sent in queue:
        cluster.step(sent)
    cluster.deliver(Appended)
    assert with_entries(cluster, "B") == []
    assert cluster["A"].followers()["B"][0] == cluster["A"].log.last_index


def test_many_rejections_of_one_loss_send_the_entries_once() -> None:
    """The later rejections arrive while the second copy is on its way, and say nothing about that copy."""
    cluster = led_by_a()
    cluster.propose("A")
    cluster.take(to="B")
    queue: list[Sent] = []
    beat_past_the_queue(cluster, queue, 5)
    copies = 0
    while queue and cluster["B"].log.last_index < cluster["A"].log.last_index:
        copies += len(queue[0].message.entries)
        cluster.step(queue.pop(0))
        beat_past_the_queue(cluster, queue, 1)
    assert copies == 1
    assert not any(sent.message.entries for sent in queue)


def test_entries_that_were_just_sent_are_not_asked_for() -> None:
    cluster = led_by_a()
    cluster.propose("A")
    cluster.read("A")
    assert cluster.waiting(AskArrived) == []


def test_earlier_releases_read_the_question_as_a_heartbeat() -> None:
    assert decode_message(encode_message(AskArrived(2, 5, 2, [], 4, 1, 300))) == Append(
        2, 5, 2, [], 4, 1, 300
    )


def test_lost_entries_are_sent_again_after_a_while() -> None:
    """A loss is not always reported, so the leader retransmits when acknowledgements do not advance."""
    cluster = led_by_a()
    index = cluster.propose("A")
    cluster.take()
    cluster.run(3 * cluster["A"].timeout_ms)
    assert cluster.commits() == {"A": index, "B": index, "C": index}
    assert cluster["A"].term == 2


def test_a_member_behind_the_log_is_notified_and_gets_no_entries() -> None:
    """Raft paper, section 7: a member needs a snapshot if the leader has compacted the entries that it lacks."""
    cluster = led_by_a(logs={name: [1] * 5 for name in "ABC"})
    cluster.cut("C")
    for _ in range(5):
        cluster.propose("A")
        cluster.deliver()
    cluster.compact("A", 11)
    cluster.heal()
    cluster.crash("C")
    cluster.boards["C"].journal.entries = cluster.boards["C"].journal.entries[:3]
    cluster.start("C")
    cluster.run(3_000)
    assert cluster["C"].log.last_index == 3
    assert cluster.boards["C"].behind == "A"
    assert cluster["C"].leader == "A", "the member still learns who the leader is"


def test_a_long_log_that_diverged_before_the_leaders_first_entry_is_behind() -> None:
    """The old leader needs a snapshot, because the new leader has compacted the last entry that they share.

    See section 7 of the Raft paper, and the cases R1 and R2 in tests/evidence.
    """
    cluster = led_by_a()
    cluster.cut("A")
    for _ in range(50):
        cluster.propose("A")
    cluster.elect("B")
    for _ in range(20):
        cluster.propose("B")
        cluster.deliver()
    cluster.compact("B", cluster["B"].log.commit)
    cluster.heal()
    cluster.run(1_000)
    assert cluster["A"].log.last_index > cluster["B"].log.last_index
    assert cluster.boards["A"].behind == "B"


def test_a_member_with_the_entry_before_the_leaders_log_needs_no_snapshot() -> None:
    """Raft paper, 5.3: two logs that share an entry match up to that entry, even if it is uncommitted."""
    cluster = Cluster(logs={"B": [2, 2, 2]}, terms={"B": 3})
    cluster.inject("B", "A", Behind(3, 4, 0, 1_000, 2))
    assert [(a.rejected, a.hint_index, a.hint_term) for a in acks(cluster, "B")] == [(4, 3, 2)]
    assert cluster.boards["B"].behind is None
    cluster.inject("B", "A", Behind(3, 4, 0, 1_000, 3))
    assert [a.hint_index for a in acks(cluster, "B")] == [1]
    assert cluster.boards["B"].behind == "A"


def test_replication_continues_after_a_snapshot_is_installed() -> None:
    """Raft paper, section 7 and figure 13, rule 6. Runs with and without log entries after the snapshot."""
    for has in (0, 2):
        cluster = led_by_a(logs={name: [1] * 5 for name in "ABC"})
        cluster.cut("C")
        for _ in range(8):
            cluster.propose("A")
            cluster.deliver()
        cluster.compact("A", 10)
        journal = cluster.boards["C"].journal
        journal.entries, journal.first_index, journal.previous_term = [], 10, 2
        journal.entries = cluster.boards["A"].journal.entries[:has]
        journal.configuration = cluster.boards["A"].journal.configuration
        cluster.boards["C"].applied = 9
        cluster.restart("C")
        cluster.heal()
        cluster.run(1_000)
        assert cluster["C"].log.commit == cluster["A"].log.last_index == 15
        assert cluster.boards["C"].behind is None
