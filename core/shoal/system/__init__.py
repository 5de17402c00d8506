"""Operating system and hardware helpers: files, sockets, memory, output and serial numbers.

Nothing here depends on events or stores, so the node, the device programs and the tools can all use it.
"""
