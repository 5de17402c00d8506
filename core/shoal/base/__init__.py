"""Building blocks such as clocks, ids and addresses. They import only each other, `shoal.errors` and `shoal.types`."""
