"""The command line of `shoald`. The server itself is in `shoal.server.shoald`."""

from __future__ import annotations

import argparse
import gc
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

import shoal
from shoal.base.portable.machine import require_posix
from shoal.base.single_options import Once
from shoal.config import (
    CONFIG_FILE_VARIABLE,
    CONFIGURATION,
    Config,
    Key,
    ignored_stores,
    load,
    unknown_variables,
)
from shoal.errors import ConfigError, InvalidRequest
from shoal.server.member_settings import with_member_settings
from shoal.server.signals import prepare_signals
from shoal.system.safe_output import flush_or_discard, open_standard_files, print_line
from shoal.system.text_files import read_text
from shoal.system.utf8_mode import use_utf8

_REPEATED = frozenset({"store", "seeds", "archives", "nats.servers"})
# The garbage collector runs after this many new objects, which is the default from Python 3.13 on. With the earlier
# default of 700, the live objects of 64 concurrent appends would be enough to trigger it again and again.
_YOUNG_OBJECTS = 2_000
_EPILOG = """\
Each option can also be set as an environment variable (SHOAL_DATA_DIR, ...) or as a key in the TOML file (data_dir).
The command line takes precedence over the environment, and the environment over the file. All options are optional.

exit codes: 0 stopped by a signal, 1 the storage failed, 2 the configuration, the port or the data directory
cannot be used.
"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run `shoald` with `argv`, by default the process's arguments, and return the exit code."""
    # A caller that passes `argv`, such as a test, owns the process. The process-wide set-up below is then skipped, and
    # so is the tuning of the garbage collector in `_run`.
    if argv is not None:
        return _run(argv)
    open_standard_files()
    prepare_signals()
    use_utf8()
    try:
        return _run(None)
    finally:
        flush_or_discard()


def _run(argv: Sequence[str] | None) -> int:
    arguments = vars(parser().parse_args(argv))
    try:
        require_posix("a node")
        config = read_config(arguments, os.environ)
    except (ConfigError, InvalidRequest) as error:
        print_line(f"shoald: {error}")
        return 2
    for name in unknown_variables(os.environ):
        print_line(f"shoald: {name} is set, but this release does not use it")
    # Imported late, so that --help and errors in the options are shown at once.
    with _lasting_objects() if argv is None else nullcontext():
        from shoal.server.shoald import run

    return run(config)


@contextmanager
def _lasting_objects() -> Iterator[None]:
    """Spare the garbage collector the objects that exist after the block, such as modules, which are never freed.

    Searching them again and again slows the start, each full collection and the exit.
    """
    # Collect rarely during the block, because nearly all that imports create stays alive.
    gc.set_threshold(20_000)
    try:
        yield
        sys.path_importer_cache.clear()  # It lists the files of each package, which takes 200 kB.
        gc.freeze()
    finally:
        gc.set_threshold(_YOUNG_OBJECTS)


def parser() -> argparse.ArgumentParser:
    """Build the argument parser, including the command-line options that the configuration keys declare."""
    made = argparse.ArgumentParser(
        prog="shoald",
        description="Run one node of shoal, an event store for small boards.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    made.add_argument("--version", action="version", version=f"shoald {shoal.__version__}")
    made.add_argument(
        "--config", action=Once, metavar="FILE", help="read the configuration from this TOML file"
    )
    for key in CONFIGURATION:
        if key.option is not None:
            action: str | type[Once] = "append" if key.path in _REPEATED else Once
            made.add_argument(key.option, dest=key.path, action=action, metavar=key.metavar, help=_help(key))
    return made


def read_config(arguments: Mapping[str, Any], environ: Mapping[str, str]) -> Config:
    """Load the configuration from the arguments, the environment and the TOML file. Raises ConfigError."""
    values = dict(arguments)
    path = values.pop("config", None) or environ.get(CONFIG_FILE_VARIABLE)
    text = _read_file(path) if path else None
    # `with_member_settings` adds the cluster's settings, if the node has stored any in its data directory.
    config = load(values, environ, text, with_member_settings)
    for name in ignored_stores(text, config):
        print_line(
            f"shoald: the file's settings for the store {name} are ignored, because --store or SHOAL_STORE "
            "names only other stores: name that store too, or none"
        )
    return config


def _read_file(path: str) -> str:
    try:
        return read_text(Path(path).read_bytes())
    except OSError as error:
        raise ConfigError("--config", f"{path} cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise ConfigError("--config", f"{path}: {error}") from error


def _help(key: Key) -> str:
    default = key.default
    if default in (None, (), {}):
        return key.doc
    shown = ",".join(map(str, default)) if isinstance(default, tuple) else str(default)
    return f"{key.doc} (default: {shown})".replace("%", "%%")


if __name__ == "__main__":
    sys.exit(main())
