"""Fuzzes a node's `TokenRecord` file. Invalid content must be refused, and must never grant access."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from shoal.errors import ConfigError
from shoal.security.token_record import TokenRecord, load_record, save_record
from shoal.security.tokens import TokenFile
from shoal.system.node_files import RECORD_FILE

texts = st.text(max_size=8)
many = st.lists(texts, max_size=3).map(tuple)
records = st.builds(TokenRecord, st.just(1), st.booleans(), st.integers(0, 2**53), many, many, many, texts)
same_directory = settings(suppress_health_check=[HealthCheck.function_scoped_fixture])


@same_directory
@given(record=records)
def test_a_record_round_trips_and_requires_authentication_once_tokens_have_existed(
    tmp_path: Path, record: TokenRecord
) -> None:
    save_record(tmp_path, record)
    assert load_record(tmp_path) == record
    assert TokenFile(tmp_path).requires_token() is (record.index > 0)


@same_directory
@given(
    content=st.binary(max_size=60)
    | st.sampled_from([b"{}", b'{"format": 2}', b'{"index": "a"}', b"[" * 9_999])
)
def test_any_bytes_are_a_record_or_an_error_that_says_what_to_do(tmp_path: Path, content: bytes) -> None:
    (tmp_path / RECORD_FILE).write_bytes(content)
    try:
        assert load_record(tmp_path) == TokenRecord()
    except ConfigError as error:
        assert "Remove it" in str(error)
        with pytest.raises(ConfigError):
            TokenFile(tmp_path).requires_token()
