"""Adapters that let other libraries store events in shoal. Install one with the pip extra of the same name."""
