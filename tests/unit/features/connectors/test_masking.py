"""Tests that a secret is masked however a server repeats it, and that the rest of the message stays readable."""

from __future__ import annotations

import html
import json
from base64 import b64encode, urlsafe_b64encode
from urllib.parse import quote, quote_plus

import pytest

from shoal.features.connectors.connector import ERROR_CHARACTERS, Activity
from shoal.features.connectors.masking import Mask
from shoal.testing.clock import FakeClock

TOKEN = "Zk3v9QxT7bLm2RwY8sHd"
SECRETS = [
    "e",
    "7",
    "&",
    "a b",
    "é",
    "p@ss/w+rd ?>~",
    '<"it\'s">\\n%41&amp;',
    "grün 🐟\t!",
    TOKEN,
    TOKEN * 60,
]
ECHOES = {
    "plain": str,
    "percent": lambda text: quote(text, safe=""),
    "every byte": lambda text: "".join(f"%{byte:02x}" for byte in text.encode()),
    "form": quote_plus,
    "percent twice": lambda text: quote(quote(text)),
    "json": lambda text: json.dumps(text)[1:-1].replace("/", "\\/").replace("<", "\\u003c"),
    "html": html.escape,
    "numbered entities": lambda text: "".join(f"&#{ord(each)};" for each in text),
    "html in json": lambda text: json.dumps(html.escape(text))[1:-1],
    "repr": lambda text: ascii(text)[1:-1],
    "repr of bytes": lambda text: repr(text.encode())[2:-1],
    "sql": lambda text: text.replace("'", "''"),
    "latin-1": lambda text: text.encode().decode("latin-1"),
    "base64": lambda text: b64encode(text.encode()).decode(),
    "basic": lambda text: b64encode(f"ada:{text}".encode()).decode(),
    "basic in a query": lambda text: quote_plus(b64encode(f"ada:{text}".encode())),
    "base64url": lambda text: urlsafe_b64encode(f"ada:{text}".encode()).decode().rstrip("="),
}


@pytest.mark.sampled
@pytest.mark.parametrize("echo", ECHOES)
def test_every_form_is_masked(echo: str) -> None:
    for secret in SECRETS:
        masked = Mask(secret, "ada").apply(f"refused ({ECHOES[echo](secret)}) with 407")
        assert masked == "refused (***) with 407", secret[:30]


@pytest.mark.parametrize("form", [TOKEN, ECHOES["basic"](TOKEN), "lowercaselettersonly"])
def test_a_secret_that_the_server_cut_off_is_masked(form: str) -> None:
    mask = Mask(form if form.islower() else TOKEN, "ada")
    for length in range(4, len(form)):
        for rest in ("", "...", "; check it", '"'):
            assert mask.apply(f"bad: {form[:length]}{rest}") == f"bad: ***{rest}"
        assert mask.apply(f"…{form[-length:]} is bad") == "…*** is bad"
    assert mask.apply(f"saw {form[3:13]} here") == "saw *** here"


@pytest.mark.parametrize("secret", ["e", "4", " ", "pass", "the-password-of-the-target", "password123", ""])
def test_ordinary_words_stay(secret: str) -> None:
    text = "InfluxDB responded with 401; correct the user and the password, or the token, in the URL"
    assert Mask(secret, "ada").apply(text) == text


def test_shortening_neither_cuts_a_secret_nor_removes_the_remedy() -> None:
    activity = Activity("", FakeClock(), TOKEN)
    for length in range(300, 360):
        shown = activity.safe(f"{'.' * length} {TOKEN} {'.' * 400}; do this")
        assert (len(shown), "Z" in shown, shown[-9:]) == (ERROR_CHARACTERS, False, "; do this")
