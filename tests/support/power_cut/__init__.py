"""The power-cut suite: workloads, a model of what must survive, and checks of the reopened disk images.

Its mutants show that the checks can fail.
"""
