"""Adapters that let other libraries store their events in shoal. Each needs the pip extra of its own name."""
