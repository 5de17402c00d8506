"""Plain sentences as findings."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from shoal.observe.released_texts import of_text


@given(st.text("a. '\"\n"))
def test_splitting_loses_no_words(text):
    assert str(of_text("other", "info", text)) in {text, text.removesuffix(". ")}


def test_a_full_stop_in_a_name_ends_no_sentence():
    found = of_text("other", "info", "the events of '1. OG Bad' stay. Start the consumer")
    assert (found.what, found.remedy) == ("the events of '1. OG Bad' stay", "Start the consumer")
