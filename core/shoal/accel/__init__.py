"""Primitives that use native code if it is installed. Their pure Python fallbacks return identical values.

`aggregate`, `archive`, `crypto`, `filter`, `graph` and `hash` are public. `native` loads the native libraries, and the
other modules are the pure fallbacks.
"""
