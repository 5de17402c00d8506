"""The manual explains every error code and every kind of finding that the source has, and no others."""

import ast
import re
from itertools import chain

import pytest

from shoal.observe.released_texts import IN_PROBLEMS
from shoal_host.manual.look_up import explanations
from tests.support import ROOT

PASSED_ON = {"kind": (), "*rating": (), "f'{owner}-parked'": ("subscription-parked", "output-parked")}
"""The first arguments that are no constants, with the kinds that only they make."""


@pytest.fixture(scope="module")
def modules():
    paths = chain.from_iterable(
        (ROOT / folder).rglob("*.py") for folder in ("core/shoal", "host_tools", "device")
    )
    texts = (path.read_text("utf-8") for path in paths)
    return [
        ast.parse(text) for text in texts if re.search(r"Finding|of_text|_print_document|\bcode\b.* = ", text)
    ]


def first_arguments(module, callables):
    for node in ast.walk(module):
        if isinstance(node, ast.Call) and ast.unparse(node.func).rpartition(".")[2] in callables:
            yield (
                node.args[0]
                if node.args
                else next(each.value for each in node.keywords if each.arg == "kind")
            )


def constants(body):
    """Return the texts that the statements of a module or a class assign to names."""
    return {
        ast.unparse(each.target if isinstance(each, ast.AnnAssign) else each.targets[0]): each.value.value
        for each in body
        if isinstance(each, ast.Assign | ast.AnnAssign) and isinstance(each.value, ast.Constant)
    }


def codes_in(module):
    classes = (constants(node.body) for node in ast.walk(module) if isinstance(node, ast.ClassDef))
    yield from (each["code"] for each in classes if isinstance(each.get("code"), str))
    yield from (
        each.value for each in first_arguments(module, {"_print_document"}) if isinstance(each, ast.Constant)
    )


def kinds_in(module):
    """Yield the kinds. An argument whose value is unknown is yielded as it is written, so that the test fails."""
    named = constants(module.body)
    helpers = {
        node.name
        for node in ast.walk(module)
        if isinstance(node, ast.FunctionDef) and re.match(r"def \w+\(kind\b.* -> Finding:", ast.unparse(node))
    }
    for argument in first_arguments(module, {"Finding", "of_text", *helpers}):
        written = ast.unparse(argument)
        if written in PASSED_ON:
            yield from PASSED_ON[written]
        elif isinstance(argument, ast.IfExp):
            yield from map(ast.literal_eval, (argument.body, argument.orelse))
        else:
            yield argument.value if isinstance(argument, ast.Constant) else named.get(written, written)


def explained(page):
    return sorted(name for name, section in explanations() if section.name.startswith(f"reference/{page}#"))


def test_every_error_code_is_explained_once(modules):
    assert explained("errors") == sorted({code for module in modules for code in codes_in(module)})


def test_every_kind_of_finding_is_explained_once(modules):
    assert explained("findings") == sorted({kind for module in modules for kind in kinds_in(module)})


def test_an_explanation_has_a_cause_and_a_remedy_in_a_paragraph_or_two():
    for _, section in explanations():
        _, *paragraphs = section.text.split("\n\n")
        assert len(paragraphs) in (1, 2), section.name
        assert len(re.findall(r"\.\**\s", section.text)) >= 2, section.name


def test_the_manual_lists_the_kinds_that_are_also_problems():
    text = (ROOT / "docs/reference/findings.md").read_text("utf-8")
    listed = text.partition("`problems` repeats")[2].partition("\n\n")[0]
    assert sorted(re.findall("`([a-z-]+)`", listed)) == sorted(IN_PROBLEMS)
