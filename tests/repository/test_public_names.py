"""Everything that the manual imports or needs is public: it is listed in the manual, and recorded for each release."""

from __future__ import annotations

import pkgutil
import re
from collections.abc import Iterator

import msgspec

from shoal.config import _STORE_KEYS, Config
from tests.support.released.surface import MODULES, NAMES, public_objects
from tools.manual import DOCS

PAGES = (
    DOCS.parent / "README.md",
    *sorted(page for page in DOCS.rglob("*.md") if page.parent.name != "design"),
)
REFERENCE = (DOCS / "reference/python.md").read_text()
PUBLIC = dict(public_objects())
FROM_IMPORT = re.compile(r"\bfrom (shoal[\w.]*) import (\([^)]*\)|[\w, ]+)")
MENTION = re.compile(r"(?:\bimport |`|=)(shoal(?:_[a-z]+)?(?:\.\w+)+)")


def used_in(text: str) -> Iterator[str]:
    """Yields the Python names that a page imports or mentions."""
    for module, names in FROM_IMPORT.findall(text):
        yield from (f"{module}.{name.split()[0]}" for name in names.strip("()").split(",") if name.strip())
    yield from filter(exists, MENTION.findall(text))  # Others are names of files, such as shoal.toml.


def exists(name: str) -> bool:
    try:
        pkgutil.resolve_name(name)
    except (ImportError, AttributeError):
        return False
    return True


def is_public(name: str) -> bool:
    """Whether `name` is public, or is a module or package that has public names."""
    return name in PUBLIC or any(public.startswith(f"{name}.") for public in PUBLIC)


def test_everything_that_the_manual_imports_or_mentions_is_public() -> None:
    used = {name for page in PAGES for name in used_in(page.read_text())}
    assert {"shoal.config.Config", "shoal.testing.lossy.LossyLink"} <= used
    assert {name for name in used if not is_public(name)} == set()


def test_every_class_in_the_signatures_of_the_reference_is_public() -> None:
    code = "".join(re.findall(r"^```py\n(.*?)^```$", REFERENCE, re.MULTILINE | re.DOTALL))
    used = set(re.findall(r"(?<![\w.'])[A-Z][a-z]\w+", code))
    own = {
        name
        for path in (DOCS.parent / "core/shoal").rglob("*.py")
        for name in re.findall(r"^class (\w+)", path.read_text(), re.MULTILINE)
    }
    own -= {"Beginning", "EventName", "Mapping"}  # In signatures, these are not the internal classes.
    assert "RetryPolicy" in used & own
    assert used & own <= {name.rpartition(".")[2] for name in PUBLIC}


def test_every_call_of_a_microcontroller_in_the_manual_is_public() -> None:
    calls = set(re.findall(r"\bdevice\.(\w+)\(", (DOCS / "reference/microcontrollers.md").read_text()))
    assert {f"Device.{call}" for call in calls} == set(NAMES["shoal_mp.device"].split())


def test_the_manual_lists_exactly_what_is_recorded() -> None:
    table = REFERENCE.partition("## Public modules")[2].partition("\n## ")[0]
    cells = " ".join(re.findall(r"^\| (`.*?) \|", table, re.MULTILINE))
    listed = {
        module: " ".join(re.findall(r"`(.*?)`", names))
        for module, names in re.findall(r"`([\w.]+)`(?: \((.*?)\))?", cells)
    }
    assert listed == dict.fromkeys(MODULES, "") | NAMES


def test_everything_that_is_listed_exists() -> None:
    names = [f"{module}.{name}" for module, listed in NAMES.items() for name in listed.split()]
    assert [name for name in (*MODULES, *names) if not is_public(name)] == []


def test_the_manual_has_every_setting() -> None:
    of_node, _, of_store = (
        (DOCS / "reference/configuration.md").read_text().partition("## Settings of a single store")
    )
    settings = set()
    for name, value in msgspec.structs.asdict(Config()).items():
        is_table = isinstance(value, msgspec.Struct)
        settings |= {f"{name}.{inner}" for inner in value.__struct_fields__} if is_table else {name}
    assert [name for name in settings - {"stores"} if f"`{name}`" not in of_node] == []
    keys = " ".join(re.findall(r"^\| (`.*?) \|", of_store, re.MULTILINE))
    assert set(re.findall(r"`(\w+)`", keys)) == set(_STORE_KEYS)
