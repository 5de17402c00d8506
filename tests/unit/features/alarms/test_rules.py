"""Validation of alarm rules and targets, and the hiding of their secrets. These tests open no connections."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.errors import InvalidRequest
from shoal.features.alarms.notify.targets import parse_target
from shoal.features.alarms.rules import (
    AlarmRule,
    AwayCondition,
    LagCondition,
    SilentCondition,
    ValueCondition,
    check_rule,
)
from shoal.outbound.urls import hide_secrets, lacks_secrets
from shoal.types import Limits


def checked(*urls, former=()):
    return check_rule(AlarmRule(AwayCondition(), notify=urls), former, Limits()).notify


@pytest.mark.parametrize(
    ("condition", "pointer"),
    [
        (SilentCondition("s"), "/for_ms"),
        (SilentCondition(""), "/condition/stream"),
        (ValueCondition("a"), "/condition"),
        (ValueCondition("a", above=float("nan")), "/condition"),
        (ValueCondition("a", above=1, below=2), "/condition/below"),
        (ValueCondition("/~", above=1), "/condition/field"),
        (ValueCondition("a", types=("",), above=1), "/condition/types"),
        (LagCondition("", 1), "/condition/subscription"),
    ],
)
def test_a_wrong_condition_is_refused_with_a_pointer(condition, pointer):
    with pytest.raises(InvalidRequest) as refused:
        check_rule(AlarmRule(condition), (), Limits())
    assert refused.value.pointer == pointer


@pytest.mark.parametrize(
    "url",
    [
        "s3cret",
        "ftp://h/s3cret",
        "https:///s3cret",
        "https://[s3cret]/",
        "https://h/s3cret\r\nA: b",
        "mqtt://u:s3cret@h",
        "mqtt://u:s3cret@h/a/%23",
        "mqtt://u:s3cret/x@h/t",
        "mqtt://u:12/s3cret@h/t",
        "smtp://u:s3cret@h?from=a@b",
        "smtp://u:s3cret@h?from=a@b&to=c@d%0D%0ABcc:e@f",
        "smtp://h?from=a@b&to=c@d&password=s3cret",
    ],
)
def test_a_wrong_target_is_refused_without_quoting_it(url):
    with pytest.raises(InvalidRequest) as refused:
        checked(url)
    assert refused.value.pointer == "/notify/0"
    assert "s3cret" not in str(refused.value)


@pytest.mark.parametrize(
    ("url", "hidden"),
    [
        ("http://[::1]:81/", "http://[::1]:81/"),
        ("https://h?key=k", "https://h/***"),
        ("https://u:p@h/k", "https://***@h/***"),
        ("mqtts://token@h/a/b", "mqtts://***@h/a/b"),
        ("smtp://u@x:p@h:587?from=a@b&to=c+e@d", "smtp://***@h:587?from=a@b&to=c+e@d"),
    ],
)
def test_secrets_are_hidden_and_the_hidden_form_stands_for_the_target(url, hidden):
    assert hide_secrets(url) == hidden
    assert checked(hidden, former=checked(url)) == (url,)


def test_a_hidden_target_is_refused_if_it_is_changed_or_ambiguous():
    former = ("https://h/1", "https://h/2")
    assert checked("https://h/***", "https://h/***", former=former) == former
    for url in ("https://h/***", "https://other/***"):
        with pytest.raises(InvalidRequest, match="give the whole URL"):
            checked(url, former=former)


@given(
    st.sampled_from(["https://u:s3cret@h", "mqtt://u:s3cret@h/"]),
    st.text("a1:/?@[]%.&=*é", max_size=6) | st.text(),
)
def test_any_text_is_refused_or_has_a_valid_hidden_form(start, rest):
    try:
        (url,) = checked(start + rest)
    except InvalidRequest:
        return
    hidden = hide_secrets(url)
    assert "s3cret" not in hidden
    assert lacks_secrets(hidden)
    assert type(parse_target(hidden)) is type(parse_target(url))
