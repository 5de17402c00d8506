"""The series and roll-ups of a local store. Their rules belong in `shoal.model.series`."""
