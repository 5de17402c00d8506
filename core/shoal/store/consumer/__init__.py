"""The consumer's side of a subscription, for embedded and remote stores: an iterator and a pool of workers."""
