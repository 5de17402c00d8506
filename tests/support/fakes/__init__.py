"""Scripted fakes of nodes, consumers and microcontrollers.

Tests use them to simulate behaviour that the real components never show.
"""
