"""The rules of time series and roll-ups. `shoal.storage.series` reads the values that they work on."""
