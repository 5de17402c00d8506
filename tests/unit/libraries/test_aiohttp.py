"""Names what shoal uses of aiohttp beyond its documented API, and keeps the private parts in one module."""

from __future__ import annotations

import ast
import asyncio
import importlib
import inspect
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from aiohttp.http import StreamWriter
from aiohttp.test_utils import make_mocked_request

ROOT = Path(__file__).parents[3]
HOME = "shoal.aiohttp_private"

PRIVATE = {
    "connection": {"_handle_request", "_messages", "_parser", "_request_count", "_waiter"},
    "request": {"_message"},
    "connector": {"_create_connection", "_factory"},
}
UNDOCUMENTED = {
    "connection": {"force_close", "handle_error", "keep_alive", "keepalive_timeout", "writing_paused"},
    "parser": {"message_consumed"},
    "request": {"protocol", "task", "writer"},
    "head": {"headers", "method", "path", "should_close", "upgrade", "version"},
    "writer": {"drain", "output_size"},
    "body": {"total_bytes"},
    "server": {"connection_lost", "connection_made", "request_handler"},
}
DOCUMENTED_IMPORTS = {"aiohttp", "aiohttp.web", "aiohttp.abc", "aiohttp.connector"}


async def test_aiohttp_has_each_attribute_that_shoal_relies_on() -> None:
    loop, request = asyncio.get_running_loop(), make_mocked_request("GET", "/")
    server = web.Server(web.Application()._handle)
    connection = server()
    async with aiohttp.BaseConnector() as connector:
        objects = {
            "server": server,
            "connection": connection,
            "parser": connection._parser,
            "request": request,
            "head": request._message,
            "body": aiohttp.StreamReader(connection, 1, loop=loop),
            "writer": StreamWriter(connection, loop),
            "connector": connector,
        }
        relied_on = [
            (kind, name) for kind, names in (*PRIVATE.items(), *UNDOCUMENTED.items()) for name in names
        ]
        assert [(kind, name) for kind, name in relied_on if not hasattr(objects[kind], name)] == []


@pytest.mark.parametrize(
    ("function", "first"),
    [
        (web.RequestHandler._handle_request, "self request start_time request_handler"),
        (web.RequestHandler.handle_error, "self request status exc message"),
        (web.BaseRequest.__init__, "self message payload protocol payload_writer task loop"),
        (aiohttp.BaseConnector._create_connection, "self req"),
        (StreamWriter.write, "self chunk drain"),
    ],
)
def test_undocumented_functions_take_the_arguments_that_shoal_expects(function: Any, first: str) -> None:
    assert list(inspect.signature(function).parameters)[: len(first.split())] == first.split()


def test_one_module_uses_the_private_attributes_and_uses_only_those_that_are_named() -> None:
    used = {
        module: names for module, tree in _sources().items() if (names := set(_private_uses(module, tree)))
    }
    assert used == {HOME: set().union(*PRIVATE.values())}


def test_one_module_imports_the_undocumented_modules() -> None:
    importers = {
        module
        for module, tree in _sources().items()
        for name in _imports(tree)
        if name.startswith("aiohttp.") and name not in DOCUMENTED_IMPORTS
    }
    assert importers == {HOME}


@cache
def _sources() -> dict[str, ast.Module]:
    """Parse the modules that mention aiohttp, or that reach into any other object."""
    return {
        ".".join(path.relative_to(ROOT / folder).with_suffix("").parts): ast.parse(text)
        for folder in ("core", "host_tools", "device")
        for path in (ROOT / folder).rglob("*.py")
        if "aiohttp" in (text := path.read_text("utf-8")) or "SLF001" in text
    }


def _imports(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module == "aiohttp":
            modules = (
                alias.name for alias in node.names if inspect.ismodule(getattr(aiohttp, alias.name, None))
            )
            yield from (f"aiohttp.{name}" for name in modules if name != "hdrs")
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module


def _private_uses(module: str, tree: ast.Module) -> Iterator[str]:
    """Yield the private names of aiohttp that a module inherits and uses, overrides, or takes from another object."""
    reachable = (web.BaseRequest, web.Response, web.RequestHandler, web.Server, aiohttp.StreamReader)
    reachable += (aiohttp.ClientSession, aiohttp.ClientResponse, aiohttp.TCPConnector, StreamWriter)
    foreign = set().union(*map(_private_names, reachable))
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and node.attr in foreign and not _is_own(node):
            yield node.attr
    for definition in tree.body:
        if isinstance(definition, ast.ClassDef) and definition.bases:
            inherited = _private_names(getattr(importlib.import_module(module), definition.name))
            for node in ast.walk(definition):
                if isinstance(node, ast.Attribute) and node.attr in inherited:
                    yield node.attr
                elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name in inherited:
                    yield node.name


def _is_own(attribute: ast.Attribute) -> bool:
    return ast.unparse(attribute.value) in {"self", "cls", "super()"}


def _private_names(kind: type) -> set[str]:
    """Return the private attributes that a class has from aiohttp."""
    return {
        name for base in kind.__mro__ if base.__module__.startswith("aiohttp.") for name in _declared(base)
    }


@cache
def _declared(kind: type) -> set[str]:
    names = set(vars(kind))
    if inspect.isfunction(constructor := vars(kind).get("__init__")):
        names.update(constructor.__code__.co_names)
    return {name for name in names if re.match(r"_(?!_|abc_)", name)}
