"""The calls that differ between Linux, macOS and Windows. Ruff refuses them in other code that runs on all three.

Each call is chosen by whether it exists, so tests can take another system's path by hiding it.
"""
