"""Tests how the URLs of other systems are parsed, and how their secrets are hidden."""

import pytest

from shoal.outbound.urls import Server, hide_secrets, lacks_secrets, parse_server

PORTS = {"mqtt": 1883, "mqtts": 8883, "postgres": 5432}


@pytest.mark.parametrize(
    ("url", "server"),
    [
        ("mqtts://ada:a%2Fb@h", Server("h", 8883, tls=True, user="ada", password="a/b")),
        ("postgres://[::1]:81/db", Server("::1", 81, tls=False, user="", password="")),
    ],
)
def test_a_url_names_its_server(url, server):
    assert parse_server(url, PORTS) == server


@pytest.mark.parametrize("url", ["mqtt://u:s3cret/x@h", "mqtt://u:s3cret#@h", "ftp://u:s3cret@h"])
def test_an_error_does_not_quote_the_url(url):
    with pytest.raises(ValueError, match="URL") as caught:
        parse_server(url, PORTS)
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize("url", ["mqtt://u:s3cret@h/topic", "https://h/s3cret", "https://h?key=s3cret"])
def test_a_url_whose_secrets_are_hidden_is_recognised(url):
    assert "s3cret" not in hide_secrets(url)
    assert (lacks_secrets(url), lacks_secrets(hide_secrets(url))) == (False, True)
