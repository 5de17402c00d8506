"""Programs of the build, which `make` runs: generators of code and documents, and the long test runs.

They are not part of the wheel.
"""
