"""The routes of one store, served below `/v1` for the default store and below `/v1/stores/NAME` for any store."""
