"""Scripted stand-ins for nodes, consumers and microcontrollers.

A test uses them for behaviour that the real component never shows.
"""
