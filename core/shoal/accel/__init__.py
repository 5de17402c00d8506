"""Primitives that use native code if it is installed. Their pure Python fallbacks return identical values."""
