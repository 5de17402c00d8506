"""The routes of one store, served below `/v1` for the default store and below `/v1/stores/NAME` for any store.

Each handler checks which streams the token may use, calls the store, and encodes the result.
"""
