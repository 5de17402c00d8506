"""Operating system and hardware helpers that do not depend on events or stores."""
