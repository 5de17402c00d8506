"""Interfaces, argument checks, paging and limits of reads. Nothing here imports another part of the store."""
