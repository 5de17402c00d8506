"""Implements `shoal mp`: flashing, provisioning and updating microcontrollers, which run `shoal_mp`."""
