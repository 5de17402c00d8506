"""`--json` prints each document on one line, so that programs can read the output line by line."""

from __future__ import annotations

import json

import pytest

from tests.support.fixtures.cli import Shell


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_data_that_was_written_on_several_lines_is_printed_on_one(line_end: str) -> None:
    shoal, value = Shell(), {"note": "two\nlines", "n": 1}
    written = json.dumps(value, indent=2).replace("\n", line_end)
    shoal("append", "bed", "noted", written, "--metadata", written)
    (line,) = shoal("tail", "--count", "1", "--json").stdout.splitlines()
    event = json.loads(line)
    assert (event["data"], event["metadata"]) == (value, value)
