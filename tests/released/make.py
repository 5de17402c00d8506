"""Records what a release stored and offered, for later tests: `python tests/released/make.py COMMIT`.

It builds the release from git's history, and writes the folder `COMMIT` beside this file:

    offers.json               names, commands, options, configuration keys and routes with their signatures
    board.tar.xz, board.json  the data directory of a node that was killed, and its expected HTTP responses
    backup.xz                 a backup of that node; the first release could not make one
    exports.tar.xz            exports of that node in each lossless format; from feature level 3 on
    archive.tar.xz            the archive that the node wrote; from feature level 3 on
    input.tar.xz, input.json  a data directory with an input, and its definition; from feature level 3 on
    aged.tar.xz, .json        the first node once its journal lacks the early events, and a token for it
    salvaged.tar.xz, .json    a data directory with placeholders, and the report of its salvage; from level 4 on
    backups.tar.xz, .json     a directory of backups of the first node, and what it restores; from level 5 on
    tokens.tar.xz, .json      a data directory with tokens, one of them, and their list; from level 5 on
    decided.xz, decided.json  a backup with a snapshot of `store.decide`, and its state; from level 6 on
    sealed.tar.xz, .json      a node's own backups with encrypted secrets, their key, and the secrets; from level 6 on
    sites.tar.xz              a site with an output, and an earlier backup of its target; from level 6 on
    forked.tar.xz             a data directory that knows of a fork from its backups; from level 7 on
    projected.tar.xz          a data directory, and the tables and checkpoints of its projections; from 0.9.0 on
    log.tar.xz, log.json      a journal with every kind of command, their outcomes, and its expected HTTP responses

From level 6 on, board.json and log.json also have the node's receipts. Any other archive in such a folder has data that
only this release stored in that way. The test that opens it says what it holds.

Run it in the release's own checkout at release time, because the log is written with the release's modules. First
add what the release introduced to `commands.py` and `workload.py`, and its level to `data.py`
(all in tests/support/released). Only the last release keeps its offers.json, so delete that of the one before.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))

from tests.support.released.build import ROOT, build
from tests.support.released.data import FOLDER
from tests.support.released.recording import keep


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("commit", help="the released commit")
    name = ["git", "-C", ROOT, "rev-parse", "--short=7", parser.parse_args().commit]
    commit = subprocess.run(name, check=True, capture_output=True, text=True).stdout.strip()
    keep(commit, build(commit))
    print(f"{FOLDER / commit} was written: commit it")  # noqa: T201 - it is a command


if __name__ == "__main__":
    main()
