"""The logic of the commands that administer running clusters and nodes.

The commands themselves only parse arguments and print results.
"""
