"""Exponential backoff."""

from shoal.base.backoff import backoff


def test_the_delay_doubles_up_to_its_limit() -> None:
    assert [backoff(attempt, 1, 10) for attempt in (1, 2, 3, 4, 5, 10_000)] == [1, 2, 4, 8, 10, 10]


def test_jitter_shortens_the_delay_by_up_to_half() -> None:
    assert [backoff(2, 4, 100, jitter) for jitter in (0, 0.5, 1)] == [8, 6, 4]
