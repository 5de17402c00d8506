"""Journal entries: arbitrary bytes are decoded or refused, and every proposal survives a round trip."""

from __future__ import annotations

import contextlib
from typing import get_args

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.errors import InvalidRequest
from shoal.model.delivery.lease_tokens import Lease, read_lease
from shoal.model.machine.commands import (
    Append,
    AppendAndSave,
    AppendExtended,
    AppendSkipping,
    ChangeSelector,
    ChangeSubscription,
    ChangeTokens,
    CodecError,
    CorrectTimes,
    CreateStore,
    CreateSubscription,
    CutSkippingRollUps,
    CutStream,
    Definition,
    DeleteSnapshots,
    DeleteStream,
    DeleteSubscription,
    DropStore,
    ExtendLeases,
    FirstVersion,
    ImportEvents,
    Parked,
    Proposal,
    ProposedEvent,
    RecreateSubscription,
    RemoveRetention,
    RemoveRollUps,
    ReplayParked,
    ReportProjection,
    ResetSubscription,
    RollUpAndCut,
    RollUpRow,
    SaveSnapshot,
    SetRetention,
    SetRollingRetention,
    Settle,
    TimedEvent,
    TimedWrite,
    Write,
    decode,
    encode,
)
from shoal.model.machine.removed_positions import Removed
from shoal.model.time.corrections import Correction
from shoal.security.tokens import StoredRole, Token
from shoal.types import (
    ArchivingPolicy,
    Condition,
    Query,
    QueryItem,
    RetentionPolicy,
    SubscriptionOptions,
    SubscriptionType,
)

texts = st.text(max_size=12)
optional = st.none() | texts
u53 = st.integers(0, 2**53 - 1)
blobs = st.binary(max_size=30)
events = st.builds(
    ProposedEvent,
    event_id=st.binary(min_size=16, max_size=16) | texts,
    own_id=st.booleans(),
    event_type=texts,
    data=blobs,
    content_type=optional,
    metadata=st.none() | blobs,
    metadata_type=optional,
    tags=st.none() | st.lists(texts, max_size=3),
)
names = st.lists(texts, max_size=3).map(tuple)
tokens = st.builds(Token, texts, texts, st.sampled_from(get_args(StoredRole)), texts, names, u53)
queries = st.builds(Query, st.lists(st.builds(QueryItem, names, names), max_size=3).map(tuple))
kinds = st.sampled_from(get_args(SubscriptionType))
beginnings = st.sampled_from(["beginning", "end"]) | u53
positions = st.lists(u53, max_size=3)
options = st.builds(
    SubscriptionOptions,
    ack_timeout_ms=u53,
    backoff_ms=st.lists(u53, max_size=3).map(tuple),
    strategy=st.sampled_from(["single", "round_robin", "by_stream"]),
    ordered=st.booleans(),
    retention_hold_max_ms=st.none() | u53,
)
parked = st.builds(Parked, u53, texts, texts, u53, st.booleans())
pairs = st.lists(st.tuples(u53, u53), max_size=3)
on_subscriptions = st.one_of(
    st.builds(
        CreateSubscription,
        *(
            texts,
            texts,
            st.builds(Definition, kinds, blobs, beginnings),
            options,
            st.lists(texts, max_size=2),
        ),
    ),
    st.builds(ChangeSubscription, texts, texts, options, st.lists(texts, max_size=2)),
    st.builds(
        RecreateSubscription,
        texts,
        texts,
        st.builds(Definition, kinds, st.binary(), beginnings),
        options,
        st.just([]),
    ),
    st.builds(DeleteSubscription, texts, texts, st.none() | kinds),
    st.builds(Settle, texts, texts, u53, u53, positions, st.lists(parked, max_size=3), positions, pairs),
    st.builds(ReplayParked, texts, texts, u53, positions),
    st.builds(ResetSubscription, texts, texts, beginnings),
    st.builds(ChangeSelector, texts, texts, options, st.lists(texts, max_size=2), selector=st.binary()),
    st.builds(ReportProjection, texts, texts, st.binary(), u53),
    st.builds(ExtendLeases, texts, texts, u53, positions),
)
writes = st.lists(st.builds(Write, texts, st.integers(-4, 2**53), st.lists(events, max_size=3)), max_size=3)
own_times = st.builds(
    lambda event, when: TimedEvent(*msgspec.structs.astuple(event), when), events, st.none() | u53
)
timed_writes = st.lists(
    st.builds(TimedWrite, texts, st.integers(-4, 2**53), st.lists(own_times, max_size=3)), max_size=3
)
conditions = st.none() | st.builds(Condition, queries, u53)
roll_ups = st.lists(st.builds(RollUpRow, u53, u53, u53, blobs), max_size=3)
marks = st.dictionaries(texts, u53, max_size=3)
policies = st.builds(RetentionPolicy, texts, texts, st.none() | u53, st.none() | u53, st.none() | u53)
commands = on_subscriptions | st.one_of(
    st.builds(Append, texts, writes, conditions),
    st.builds(AppendExtended, texts, timed_writes, conditions, st.lists(st.none() | u53, max_size=3)),
    st.builds(AppendSkipping, texts, timed_writes, conditions, st.lists(st.none() | u53, max_size=3)),
    st.builds(
        ImportEvents,
        texts,
        timed_writes,
        beginnings=st.dictionaries(texts, st.builds(FirstVersion, u53, st.booleans()), max_size=3),
        removed_types=st.lists(texts, max_size=3),
        removed_tags=st.lists(texts, max_size=3),
    ),
    st.builds(AppendAndSave, texts, timed_writes, document=st.builds(SaveSnapshot, texts, texts, u53, blobs)),
    st.builds(DeleteStream, texts, texts, st.integers(-4, 2**53), st.booleans()),
    st.builds(SetRetention, texts, policies),
    st.builds(RollUpAndCut, texts, texts, u53, st.just(Removed()), u53, u53, u53, roll_ups, pairs),
    st.builds(CutSkippingRollUps, texts, texts, u53, st.just(Removed())),
    st.builds(RemoveRollUps, texts, texts, u53, u53, pairs, roll_ups),
    st.builds(SetRollingRetention, texts, st.builds(ArchivingPolicy, texts, texts), u53),
    st.builds(RemoveRetention, texts, texts),
    st.builds(CutStream, texts, texts, u53, st.builds(Removed, u53, marks, marks)),
    st.builds(
        CorrectTimes,
        texts,
        st.none() | st.builds(Correction, texts, u53, u53, st.integers(-(2**60), 2**60)),
        optional,
    ),
    st.builds(SaveSnapshot, texts, texts, u53, blobs, optional, st.none() | blobs, optional),
    st.builds(DeleteSnapshots, texts, texts, st.none() | u53),
    st.builds(CreateStore, texts),
    st.builds(DropStore, texts),
    st.builds(ChangeTokens, st.lists(tokens, max_size=3), st.lists(texts, max_size=3)),
)
proposals = st.builds(Proposal, u53, u53, st.lists(commands, max_size=4))
about_subscriptions = st.builds(Proposal, u53, u53, st.lists(on_subscriptions, min_size=1, max_size=2))
plain = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | texts | blobs | st.floats(),
    lambda inner: st.lists(inner, max_size=9) | st.dictionaries(texts, inner, max_size=3),
    max_leaves=12,
)


@given(proposals)
def test_a_proposal_round_trips(proposal):
    assert decode(encode(proposal)) == proposal
    assert decode(memoryview(encode(proposal))) == proposal


@given(st.binary(max_size=200) | st.binary(max_size=200).map(lambda data: b"\1" + data))
def test_any_bytes_decode_or_are_refused(data):
    with contextlib.suppress(CodecError):
        assert isinstance(decode(data), Proposal)


@pytest.mark.slow
@given(proposals, st.integers(0, 10**6), st.integers(1, 255))
def test_a_changed_byte_decodes_or_is_refused(proposal, at, change):
    data = bytearray(encode(proposal))
    data[at % len(data)] ^= change
    with contextlib.suppress(CodecError):
        assert isinstance(decode(bytes(data)), Proposal)


@given(about_subscriptions, st.integers(0, 10**6), st.integers(1, 255))
def test_a_changed_byte_of_a_subscriptions_command_decodes_or_is_refused(proposal, at, change):
    data = bytearray(encode(proposal))
    data[at % len(data)] ^= change
    with contextlib.suppress(CodecError):
        assert isinstance(decode(bytes(data)), Proposal)


@pytest.mark.slow
@given(st.integers(7, 12), st.lists(plain, max_size=9))
def test_fields_of_any_kind_decode_or_are_refused(tag, fields):
    data = b"\1" + msgspec.msgpack.encode([1, 1, [[tag, *fields]]])
    with contextlib.suppress(CodecError):
        assert isinstance(decode(data), Proposal)


@given(st.builds(Lease, u53, u53, u53, st.integers(0, 2**32 - 1), st.integers(0, 2**24 - 1)))
def test_a_lease_round_trips(lease):
    assert read_lease(lease.token) == lease


@given(st.text() | st.text("0123456789abcdef-\n", max_size=70) | plain)
def test_any_value_is_a_lease_or_refused(value):
    with contextlib.suppress(InvalidRequest):
        assert isinstance(read_lease(value), Lease)


def test_very_deep_nesting_is_refused():
    for opening in (b"\x91", b"\x81\x00", b"\xdc\xff\xff"):
        with contextlib.suppress(CodecError):
            decode(b"\1" + opening * 100_000)
            raise AssertionError("the nested data was decoded as a proposal")


@given(proposals)
def test_an_entry_of_a_later_release_is_named(proposal):
    data = b"\2" + encode(proposal)[1:]
    with pytest.raises(CodecError, match="has codec version 2, this release reads 1"):
        decode(data)


@pytest.mark.slow
@given(st.builds(Proposal, u53, u53, st.lists(commands | on_subscriptions, min_size=1, max_size=2)), plain)
def test_an_entry_with_a_field_of_a_later_release_is_refused_at_any_level(proposal, field):
    """If a node ignored the unknown field, it would apply a different command than the leader did."""
    for place in range(len(proposal.commands)):
        whole = msgspec.msgpack.decode(encode(proposal)[1:])
        command = whole[2][place]
        records = [whole, command]
        if isinstance(proposal.commands[place], Append):
            records += [*command[2], *(event for write in command[2] for event in write[2])]
        for record in records:
            record.append(field)
            with pytest.raises(CodecError):
                decode(b"\1" + msgspec.msgpack.encode(whole))
            record.pop()
