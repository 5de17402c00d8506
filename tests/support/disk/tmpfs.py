"""Runs a program on a small disk that only its own process can see."""

import subprocess
import sys
from pathlib import Path

import pytest


def run_on_tmpfs(directory: Path, size: str, *arguments: str | Path) -> None:
    """Run Python with `arguments` while a tmpfs of `size` covers `directory`, and fail the test if it fails."""
    mount = f'mount -t tmpfs -o size={size} none "$0" && exec "$@"'
    mounted = ("unshare", "--map-root-user", "--mount", "sh", "-c", mount, directory)
    try:
        subprocess.run([*mounted, "true"], check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("this system lets no process mount a tmpfs in a namespace of its own")
    subprocess.run([*mounted, sys.executable, *arguments], check=True)
