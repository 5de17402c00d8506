"""A cluster with a past, made of real `shoald` processes and operated with the real `shoal` command."""
