"""The network and the boards of the tests under a real systemd."""

from contextlib import ExitStack
from itertools import count

import pytest

from tests.service.guests import Guest, make_network


@pytest.fixture(scope="session")
def numbers():
    make_network()
    return count(1)


@pytest.fixture(scope="module")
def boot(numbers):
    with ExitStack() as stack:

        def booted(name):
            guest = Guest(name, next(numbers))
            stack.callback(guest.pull_the_plug)
            guest.boot()
            return guest

        yield booted
