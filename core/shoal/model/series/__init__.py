"""The rules of time series, roll-ups and latest values. `shoal.storage.series` reads the values that they work on."""
