"""Real `shoald`, `shoal up` and emulator processes as children of a test.

Each helper ends its processes when the test ends.
"""
