"""Results and errors can be copied, and sent between processes as `multiprocessing` does."""

from __future__ import annotations

import copy
import pickle

import pytest

from shoal import errors
from shoal.types import Appended


def through_pickle(value):
    return pickle.loads(pickle.dumps(value))  # noqa: S301 - the test has just written these bytes


@pytest.mark.parametrize("clone", [through_pickle, copy.deepcopy])
def test_the_result_of_an_append_keeps_its_attributes(clone):
    result = Appended("s", 3, 5, 40, duplicate=True, skipped=2)
    cloned = clone(result)
    assert (type(cloned), cloned, vars(cloned)) == (Appended, 5, vars(result))


@pytest.mark.parametrize("clone", [through_pickle, copy.deepcopy])
@pytest.mark.parametrize(
    "error",
    [
        errors.WrongExpectedVersion("s", 1, 2),
        errors.StreamNotFound("s"),
        errors.ConditionFailed(7, removed=True),
        errors.ConfigError("data_dir", "is empty"),
        errors.Timeout("too slow", outcome="unknown", retry_after_ms=5),
    ],
    ids=lambda error: error.code,
)
def test_an_error_keeps_its_message_and_its_attributes(clone, error):
    cloned = clone(error)
    assert (type(cloned), str(cloned), vars(cloned)) == (type(error), str(error), vars(error))
