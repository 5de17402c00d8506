"""The logic behind the commands that administer running clusters and boards.

It includes HTTP clients, cluster diagnosis, and procedures that take several steps.
"""
