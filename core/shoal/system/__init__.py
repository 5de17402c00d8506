"""Access to the operating system and the hardware."""
