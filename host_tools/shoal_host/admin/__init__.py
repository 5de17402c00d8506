"""The logic of the commands that administer running clusters and boards.

It has their HTTP clients, the diagnosis of a cluster, and the procedures with several steps, such as adoption.
"""
