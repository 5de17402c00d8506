"""The private names of paho that shoal relies on. Check each against paho's source before raising its upper bound."""

import inspect

import pytest
from paho.mqtt.client import Client

from tests.support.private_names import private_names_used

PARAMETERS = {
    "_sock_recv": ["self", "bufsize"],  # paho reads only here, so shoal can limit what it is given
    "_sock_send": [
        "self",
        "buf",
    ],  # paho writes only here, so a failed write cannot hide the broker's last packet
}


@pytest.mark.slow
def test_one_module_uses_exactly_these_private_names():
    assert private_names_used("paho") == {"shoal.outbound.mqtt": set(PARAMETERS)}


def test_the_overridden_methods_keep_their_parameters():
    assert {
        name: list(inspect.signature(getattr(Client, name)).parameters) for name in PARAMETERS
    } == PARAMETERS
