"""What a stream's readings mean: its title, and the labels, units and order of its fields.

The topics of vendors and the well-known names of fields belong here. The store works without this package.
"""
