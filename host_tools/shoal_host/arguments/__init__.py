"""The options and argument types that several commands share.

A parser here turns what the user typed into a value, or refuses it with an example of valid input.
"""
