"""A small shop on shoal, to copy as the start of a service. README.md explains it."""
