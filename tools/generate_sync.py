"""Generates the modules of `shoal.sync` that only forward calls, from the protocols in `shoal.store.api`.

`make sync` writes them. They are committed as source, so that editors and type checkers see every signature.
"""

from __future__ import annotations

import ast
import inspect
import subprocess
import sys
import textwrap
from pathlib import Path

from shoal import types
from shoal.store import api

PACKAGE = Path(__file__).parents[1] / "core/shoal/sync"
MODULES = {
    "streams.py": (api.Streams, api.Snapshots),
    "subscriptions.py": (api.Subscriptions,),
    "retention.py": (api.Retention,),
    "causation.py": (api.Causation,),
}
WRAPPERS = {"tail": "Tail", "subscribe": "Consumer"}
"""Maps each method that returns an async iterator to the hand-written blocking wrapper for that iterator."""

# The header imports everything that a generated module may need. Ruff then removes the unused imports.
HEADER = '''"""{title}, with blocking calls. `make sync` generates this file from `shoal.store.api`."""

from __future__ import annotations

import builtins
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from shoal.store import api
from shoal.store.common.causation_walk import MAX_EVENTS, Chain, Graph, TracedEvent
from shoal.sync.consumer import Consumer
from shoal.sync.link import Runner
from shoal.sync.tail import Tail
from shoal.types import {types}
'''
CLASS = '''
@api.documented_by(api.{name})
class {name}:
    """`shoal.store.api.{name}` with blocking calls."""

    def __init__(self, loop: Runner, {target}: api.{name}) -> None:
        self._loop = loop
        self._{target} = {target}
'''


def method_source(method, target: str) -> str:
    """A method with the same parameters, which forwards the call to the attribute `_target`."""
    (node,) = ast.parse(textwrap.dedent(inspect.getsource(method))).body
    parameters = node.args
    passed = [each.arg for each in parameters.args[1:]]
    passed += [f"*{parameters.vararg.arg}"] if parameters.vararg else []
    passed += [f"{each.arg}={each.arg}" for each in parameters.kwonlyargs]
    passed += [f"**{parameters.kwarg.arg}"] if parameters.kwarg else []
    call = f"self._{target}.{node.name}({', '.join(passed)})"
    if isinstance(node, ast.AsyncFunctionDef):
        returns = ast.unparse(node.returns)
        result = f"self._loop.call({call})"
    elif node.name in WRAPPERS:
        returns = WRAPPERS[node.name]
        result = f"{returns}(self._loop, {call})"
    else:
        returns = ast.unparse(node.returns)
        result = call
    body = result if returns == "None" else f"return {result}"
    return f"    def {node.name}({ast.unparse(parameters)}) -> {returns}:\n        {body}\n"


def class_source(protocol: type) -> str:
    """Generate the source code of the blocking wrapper class for an async `Protocol`."""
    target = protocol.__name__.lower()
    names = [name for name in vars(protocol) if not name.startswith("_")]
    methods = [method_source(getattr(protocol, name), target) for name in names]
    return CLASS.format(name=protocol.__name__, target=target) + "".join(methods)


def module_source(name: str) -> str:
    """The formatted text of one of `MODULES`."""
    title = " and ".join(protocol.__name__ for protocol in MODULES[name]).capitalize()
    classes = "".join(map(class_source, MODULES[name]))
    used = {node.id for node in ast.walk(ast.parse(classes)) if isinstance(node, ast.Name)}
    from_types = (used & set(vars(types))) - {"Any", "Literal", "Mapping", "Sequence"}
    text = HEADER.format(title=title, types=", ".join(sorted(from_types))) + classes
    for step in (["check", "--select=F401,I", "--fix-only"], ["format"]):
        command = [sys.executable, "-m", "ruff", *step, "--quiet", "--stdin-filename", PACKAGE / name]
        text = subprocess.check_output(command, input=text, encoding="utf-8")
    return text


if __name__ == "__main__":
    for file_name in MODULES:
        (PACKAGE / file_name).write_text(module_source(file_name), "utf-8")
