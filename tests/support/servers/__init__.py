"""Real servers of other products for tests, on loopback. A test that needs a missing server is skipped."""
