#!/bin/sh
# Buildroot passes a directory and the name of the board.
set -eu
here=$(dirname "$0")
exec "$here/../../.venv/bin/python" -I "$here/steps.py" post-build "$@"
