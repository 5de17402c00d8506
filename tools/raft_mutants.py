"""Mutation tests for Raft: each mutant breaks one rule, and the test listed for that rule must detect it.

`make mutants` tries all mutants in tests/mutants/*.toml, each in a copy of the package, and prints the score. A mutant
is killed only if its test fails an assertion. A mutant does not count as killed if the test hangs or cannot run, or if
the code to mutate does not occur exactly once.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from queue import SimpleQueue
from tempfile import TemporaryDirectory

ROOT = Path(__file__).parents[1]
PACKAGE = ROOT / "core" / "shoal"
LISTS = ROOT / "tests" / "mutants"
TIMEOUT_S = 120
HUNG = -1
MEMORY_KIB = 2 * 1024 * 1024
CANNOT_RUN = {
    "SyntaxError",
    "IndentationError",
    "NameError",
    "ImportError",
    "AttributeError",
    "UnboundLocalError",
    "MemoryError",
}


@dataclass(frozen=True)
class Mutant:
    """A source code edit that breaks one Raft rule, and the test that must detect it."""

    rule: str
    source: str
    name: str
    file: str
    old: str
    new: str
    test: str

    @property
    def test_id(self) -> str:
        return f"tests/unit/{self.test}"

    def __str__(self) -> str:
        return f"{self.rule}: {self.name}"

    def applied(self, text: str) -> str | None:
        """Return `text` with `old` replaced by `new`, or None if `old` does not occur exactly once."""
        return text.replace(self.old, self.new) if text.count(self.old) == 1 else None


def read_mutants() -> list[Mutant]:
    rules = [
        rule for path in sorted(LISTS.glob("*.toml")) for rule in tomllib.loads(path.read_text())["rule"]
    ]
    return [
        Mutant(rule["name"], rule["source"], **mutant) for rule in rules for mutant in rule.get("mutant", ())
    ]


class Copy:
    """A scratch copy of the `shoal` package, to which mutations are applied. One test process uses it at a time."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        shutil.copytree(PACKAGE, directory / "shoal", ignore=shutil.ignore_patterns("__pycache__"))
        # Invalidate by hash, because two mutants may have the same size and modification time.
        compiling = ("-m", "compileall", "-q", "--invalidation-mode", "checked-hash", "shoal")
        subprocess.run([sys.executable, *compiling], cwd=directory, check=True)

    def run(self, tests: Iterable[str]) -> tuple[int, str]:
        """Run tests against this copy, and return pytest's exit code and output."""
        options = (
            "-x",
            "-q",
            "--tb=line",
            "-p",
            "no:cacheprovider",
            "-p",
            "asyncio",
            "-p",
            "timeout",
            "--noconftest",
        )
        command = ("bash", "-c", f'ulimit -v {MEMORY_KIB}; exec "$@"', "-", sys.executable, "-m", "pytest")
        environment = {**os.environ, "PYTHONPATH": str(self.directory), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        try:
            done = subprocess.run(
                [*command, *options, *tests],
                cwd=ROOT,
                env=environment,
                capture_output=True,
                text=True,
                check=False,
                timeout=TIMEOUT_S,
            )
        except subprocess.TimeoutExpired:
            return HUNG, f"hung for {TIMEOUT_S} s"
        return done.returncode, done.stdout + done.stderr

    def evaluate(self, mutant: Mutant) -> str:
        """Return an empty string if the mutant is killed, and otherwise the reason why it is not."""
        path = self.directory / "shoal" / mutant.file
        text = path.read_text()
        changed = mutant.applied(text)
        if changed is None:
            return f"does not apply: `old` is {text.count(mutant.old)} times in {mutant.file}"
        path.write_text(changed)
        try:
            return verdict(*self.run([mutant.test_id]))
        finally:
            path.write_text(text)


def verdict(code: int, output: str) -> str:
    """Return "" if pytest's result shows that the tests detected the mutant, or else describe the problem."""
    if code == 0:
        return "survives"
    errors = re.findall(r"^\S.*?\.py:\d+: (\w+)", output, re.MULTILINE)
    if code != 1 or not errors:
        return "is not killed by an assertion:\n" + output
    if set(errors) & CANNOT_RUN:
        return "cannot run:\n" + output
    return ""


def try_all(mutants: list[Mutant], workers: int = os.cpu_count() or 1) -> dict[Mutant, str]:
    """Evaluate all mutants in `workers` parallel processes. The tests must first pass without any mutant."""
    with TemporaryDirectory(prefix="shoal-mutants-") as scratch:
        copies: SimpleQueue[Copy] = SimpleQueue()
        first = Copy(Path(scratch) / "0")
        code, output = first.run(sorted({mutant.test_id for mutant in mutants}))
        if code:
            raise SystemExit(f"the tests fail without any mutant:\n{output}")
        for number in range(workers):
            copies.put(Copy(Path(scratch) / str(number)) if number else first)

        def evaluate(mutant: Mutant) -> str:
            copy = copies.get()
            try:
                return copy.evaluate(mutant)
            finally:
                copies.put(copy)

        with ThreadPoolExecutor(workers) as pool:
            return dict(zip(mutants, pool.map(evaluate, mutants), strict=True))


def table(outcomes: dict[Mutant, str]) -> Iterable[str]:
    """The lines of the report, with the outcome of each mutant."""
    rule = ""
    for mutant, why in outcomes.items():
        if mutant.rule != rule:
            rule = mutant.rule
            yield f"\n{rule}  ({mutant.source})"
        yield f"  {'ALIVE ' if why else 'killed'}  {mutant.name:<52} {mutant.test.partition('::')[2]}"
        if why:
            yield f"          {why}"
    killed = sum(not why for why in outcomes.values())
    rules = len({mutant.rule for mutant in outcomes})
    yield f"\n{killed} of {len(outcomes)} mutants of {rules} rules killed: {killed / len(outcomes):.1%}"


def main() -> int:
    """Test the Raft mutants whose rule, name or test contains all the words on the command line."""
    wanted = sys.argv[1:]
    outcomes = try_all([m for m in read_mutants() if all(word in f"{m} {m.test}" for word in wanted)])
    sys.stdout.writelines(line + "\n" for line in table(outcomes))
    return any(outcomes.values())


if __name__ == "__main__":
    sys.exit(main())
