"""The rule of all `set` commands: they change only the options that they name, unless --replace is given."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import click
from click.core import ParameterSource

from shoal.base.amounts import format_duration
from shoal.errors import InvalidRequest
from shoal_host.arguments.options import NAME, with_options


def change_options(example: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Add --unset and --replace. The command passes `unset` and `replaces` to `read_change`."""
    unset = click.option(
        "--unset",
        type=NAME,
        multiple=True,
        metavar="OPTION",
        help=f"Remove an option, such as `{example}`, so that its default applies; may be repeated.",
    )
    replace = click.option(
        "--replace",
        "replaces",
        is_flag=True,
        help="Take this command as the whole definition, and remove the options that it does not name.",
    )
    return lambda command: with_options(command, unset, replace)


@dataclass(frozen=True, slots=True)
class Change:
    """What a `set` command asks for. `spellings` has the word by which --unset names each option."""

    given: Mapping[str, Any]
    unset: frozenset[str]
    replaces: bool
    spellings: Mapping[str, str]

    def kept(self, stored: Mapping[str, Any], whole: Collection[str] = ()) -> dict[str, Any]:
        """Return the `stored` options that stay. If one of `whole` is given, none of those stays."""
        if self.replaces:
            return {}
        ended = {*self.given, *self.unset, *(whole if self.given.keys() & {*whole} else ())}
        return {name: value for name, value in stored.items() if name not in ended}

    def applied_to(self, stored: Mapping[str, Any], whole: Collection[str] = ()) -> dict[str, Any]:
        """Return the options that the definition has afterwards. The others have their defaults."""
        return {**self.kept(stored, whole), **self.given}

    def as_typed(self, options: Mapping[str, Any]) -> str:
        """Return options as the command takes them, in the order of its help."""
        words = []
        for name, word in self.spellings.items():
            value = options.get(name, ())
            for each in value if isinstance(value, tuple | list) else [value]:
                words.append(f"--{word}")
                if each is not True:
                    words.append(format_duration(each) if name.endswith("_ms") else str(each))
        return shlex.join(words)

    @contextmanager
    def explaining(self, stored: Mapping[str, Any]) -> Iterator[None]:
        """If the node refuses an option that was only kept, say how to remove it."""
        try:
            yield
        except InvalidRequest as error:
            name = str(error.facts.get("pointer")).removeprefix("/")
            if name not in self.kept(stored) or name not in self.spellings:
                raise
            word = self.spellings[name]
            advice = f"--{word} was set earlier: change it too, or add --unset {word}"
            raise InvalidRequest(f"{error.detail}. {advice}", **error.facts) from error


def read_change(values: Mapping[str, Any], unset: Collection[str], *, replaces: bool) -> Change:
    """Return the change that the running command asks for. `values` has the parameters that make up the definition."""
    context = click.get_current_context()
    options = (each for each in context.command.params if isinstance(each, click.Option))
    spellings = {each.name: each.opts[0].lstrip("-") for each in options if each.name in values}
    given = {}
    for name, value in values.items():
        source = context.get_parameter_source(name)
        # As everywhere, the command line takes precedence over a variable.
        is_overruled = source is ParameterSource.ENVIRONMENT and spellings.get(name) in _words(unset)
        if source is not ParameterSource.DEFAULT and not is_overruled:
            given[name] = value
    return checked_change(given, unset, spellings, replaces=replaces)


def checked_change(
    given: Mapping[str, Any], unset: Collection[str], spellings: Mapping[str, str], *, replaces: bool
) -> Change:
    """Like `read_change`, for a command whose options are not Click's. Raises UsageError."""
    if unset and replaces:
        raise click.UsageError("--replace removes every option that is not given, so leave out --unset")
    names = {word: name for name, word in spellings.items()}
    for word in _words(unset):
        if word not in names:
            raise click.UsageError(f"--unset takes one of {', '.join(names)}, and not {word!r}")
        if names[word] in given:
            raise click.UsageError(f"{word} is both given and unset: leave out one of the two")
    return Change(given, frozenset(names[word] for word in _words(unset)), replaces, spellings)


def _words(unset: Collection[str]) -> list[str]:
    return [word.removeprefix("--") for word in unset]
