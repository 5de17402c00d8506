"""Modules that several tests import.

There are no tests here.
"""

from pathlib import Path

ROOT = Path(__file__).parents[2]
"""The root of the repository. Run child processes from here, so that they can import `tests.support`."""
