"""Adapters that let other libraries keep their events in shoal. Each needs the extra of the same name."""
