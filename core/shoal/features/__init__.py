"""The features around the event store, one folder each."""
