"""The source creates no undeclared entry in a data directory."""

import re
from importlib import import_module
from pathlib import Path
from typing import get_args

import pytest

from shoal.system.node_files import Part, entries_of
from tests.support import ROOT

OF_SEVERAL_NODES = {"up_cluster", "runner", "cluster_layout", "nats_servers"}
"""In these modules, `data_dir` holds the data directories of a local cluster."""


@pytest.mark.slow
def test_every_entry_that_the_source_names_is_declared(tmp_path: Path) -> None:
    entry = re.compile(r'(?:data_dir /|paths\.store /|StateFile\(\s*[\w.]+,) (?:f?"([^"/]+)|([A-Z_]+)\b)')
    for root in (ROOT / "core", ROOT / "device", ROOT / "host_tools"):
        for file in root.glob("shoal*/**/*.py"):
            if file.stem not in OF_SEVERAL_NODES:
                module = ".".join(file.relative_to(root).with_suffix("").parts)
                for text, constant in entry.findall(file.read_text("utf-8")):
                    (tmp_path / (text or getattr(import_module(module), constant))).touch()
    names = {entry.name for entry in tmp_path.iterdir()}
    assert {"member", "restoring", "time.json"} <= names
    assert names == {each.name for each in entries_of(tmp_path, *get_args(Part))}
