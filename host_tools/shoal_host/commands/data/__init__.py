"""Commands that back up, restore, export, import, verify and inspect data.

`backup`, `export` and `import` talk to a running node. The others need no node.
"""
