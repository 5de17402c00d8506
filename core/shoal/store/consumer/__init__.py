"""The consumer's side of a subscription: an iterator and a pool of workers, built on pull and ack.

Embedded and remote stores both use these classes.
"""
