"""Programs to start from. They use only the public API of shoal."""
