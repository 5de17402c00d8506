"""Installs new firmware in the slot that is not running, tries it, and falls back if it does not work."""
