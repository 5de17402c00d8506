"""Code that all parts of a store share.

The package contains the interfaces to consensus and storage, argument checks, paging, and limits on scans. Nothing here
imports another part of the store.
"""
