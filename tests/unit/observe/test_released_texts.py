"""The sentences of released nodes as findings."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from shoal.observe.released_texts import in_health, in_plan, of_text

BOARD = {"disk": {"level": "ok"}, "memory": {"level": "ok"}, "temperatures": []}


@given(st.text("a. '\"\n"))
def test_splitting_loses_no_words(text):
    assert str(of_text("other", "info", text)) in {text, text.removesuffix(". ")}


def test_a_full_stop_in_a_name_ends_no_sentence():
    held = "old events of '1. OG Bad' stay because subscriptions have not processed them: 'mail'"
    notes = [
        held,
        "removal by age is waiting for the board's clock. Set the board's clock",
        "the roll-ups of 'a'",
    ]
    assert [(each.level, each.remedy) for each in in_plan({"notes": notes})] == [
        ("warning", ""),
        ("warning", "Set the board's clock"),
        ("info", ""),
    ]


def test_words_decide_only_if_a_node_reports_no_findings():
    health = BOARD | {
        "problems": ["it is damaged. Run `shoal salvage`", "input a of store b is failing: no. Test it"]
    }
    damage, failing = in_health(health)
    assert (damage.kind, damage.data, failing.subject) == ("damage", {"salvage": True}, "b/input/a")
    assert in_health(health | {"findings": []}) == []
