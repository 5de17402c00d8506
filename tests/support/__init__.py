"""Modules that several tests import.

There are no tests here.
"""

from pathlib import Path

ROOT = Path(__file__).parents[2]
"""The root of the repository. A child process that imports these modules is started there, with `python -m`."""
