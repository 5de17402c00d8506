"""Empties the list of features in the process that imports this module before the server.

python -m tests.support.processes.without_features OPTIONS    runs `shoald`, and finally prints its modules
pytest -p tests.support.processes.without_features            runs tests whose servers have no features
"""

from __future__ import annotations

import sys
from types import SimpleNamespace

assert "shoal.server.shoald" not in sys.modules, "the server has already read the list of features"
sys.modules["shoal.server.features"] = SimpleNamespace(FEATURES=())


def pytest_terminal_summary(terminalreporter) -> None:
    from shoal.server.shoald import FEATURES

    terminalreporter.write_line(f"the servers had {len(FEATURES)} features")


if __name__ == "__main__":
    from shoal.__main__ import main

    code = main()
    sys.stdout.write(" ".join(sys.modules))
    sys.exit(code)
