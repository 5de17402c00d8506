"""What all parts of a store share.

This covers the ports to consensus and storage, checks of arguments, paging, and limits on scans. Nothing here imports
another part of the store.
"""
