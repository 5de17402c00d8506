"""The rules of time: parsing timestamps, which time an event gets, which clock is trusted, and corrections."""
