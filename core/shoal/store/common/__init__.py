"""Interfaces, argument checks, paging and scan limits. Nothing here imports another part of the store."""
