"""Strict codecs for payloads, so that every node reads them as the same values, and checks of names."""
