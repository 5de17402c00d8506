"""Tests that the generated modules of `shoal.sync` are up to date."""

from __future__ import annotations

import pytest

from tools.generate_sync import MODULES, PACKAGE, module_source


@pytest.mark.slow
@pytest.mark.parametrize("name", MODULES)
def test_a_generated_module_is_up_to_date(name: str) -> None:
    assert (PACKAGE / name).read_text("utf-8") == module_source(name), "run `make sync` and commit the file"
