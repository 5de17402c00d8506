"""Creates a virtual environment with the Python of the firmware image: `python -m tools.image_python DIRECTORY`."""

from __future__ import annotations

import sys
from pathlib import Path

from shoal_host.image.compilers import HOST_PYTHON, unpack_host_python
from shoal_host.image.programs import run

if __name__ == "__main__":
    directory = Path(sys.argv[1]).resolve()
    directory.mkdir(parents=True)
    unpack_host_python(directory)
    run(str(directory / HOST_PYTHON), "-m", "venv", "--without-pip", directory)
