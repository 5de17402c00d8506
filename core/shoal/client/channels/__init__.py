"""The WebSockets over which a client sends its appends and its reads."""
