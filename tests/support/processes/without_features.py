"""Runs `shoald` without features, and finally prints the modules that it has loaded."""

from __future__ import annotations

import sys
from types import SimpleNamespace

assert "shoal.server.shoald" not in sys.modules, "the server has already read the list of features"
sys.modules["shoal.server.features"] = SimpleNamespace(FEATURES=())


if __name__ == "__main__":
    from shoal.__main__ import main

    code = main()
    sys.stdout.write(" ".join(sys.modules))
    sys.exit(code)
