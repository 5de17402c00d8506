"""Schemathesis reads `/openapi.json` from a real node, and checks that the node behaves as documented."""

from __future__ import annotations

import asyncio
import sys
from asyncio.subprocess import PIPE, STDOUT
from pathlib import Path

import pytest

from tests.support.fixtures.http_node import running_node
from tests.support.simulation.seeds import FIRST_SEED, in_soak

# The node's limits count bytes, but `maxLength` can only count characters. A refusal is therefore correct if a
# parameter of the reported size exceeds the limit in bytes alone.
HOOKS = """
import re
from urllib.parse import unquote_plus

import cbor2
import schemathesis

schemathesis.serializer("application/cbor")(lambda _context, value: cbor2.dumps(value))


@schemathesis.hook
def filter_failure(context, failure, case, response):
    sizes = re.search(rb"has ([0-9]+) bytes, but at most ([0-9]+)", response.content)
    if sizes is None or type(failure).__name__ != "RejectedPositiveData":
        return True
    size, limit = map(int, sizes.groups())
    texts = map(unquote_plus, re.split("[/?&=,]", response.request.url))
    return not any(len(text) <= limit and len(text.encode()) == size for text in texts)
"""

# Three parameters have fixed values. A random `wait_for` would make a read wait a long time and then fail with 503. A
# random `after` or `history` would be refused before any other check could run. Some requests match the schema but are
# still refused. They have an expected version given twice, both `data` and `data_base64`, a selector of the wrong type,
# a retention policy without a limit, or 1.0 for an integer. Or they ask for an incremental backup whose base does not
# exist.
CONFIG = """
hooks = "node_hooks"

[parameters]
"query.wait_for" = 0
"query.after" = 0
"query.history" = "{history}"
"header.Shoal-History" = "{history}"

[checks]
positive_data_acceptance.expected-statuses = ["2xx", 404, 409, 410, 412]

[[operations]]
include-name = "POST /v1/appends"  # an invalid append is refused in its own outcome, within a response of 200
checks.positive_data_acceptance.enabled = false
checks.negative_data_rejection.enabled = false

[[operations]]
include-name = "GET /v1/append-channel"  # a WebSocket
checks.positive_data_acceptance.enabled = false

[[operations]]
include-name = "GET /v1/read-channel"  # a WebSocket
checks.positive_data_acceptance.enabled = false

[[operations]]
include-method = "POST"
checks.positive_data_acceptance.enabled = false

[[operations]]
include-path-regex = "^/v1/(events|streams/.stream_id.)$"  # Last-Event-ID is a position too
checks.positive_data_acceptance.enabled = false
generation.allow-extra-parameters = false  # unknown headers are ignored, as everywhere in HTTP

[[operations]]
include-path-regex = "^/v1/(series|related)$"  # each needs one of two optional parameters
checks.positive_data_acceptance.enabled = false

[[operations]]
include-path-regex = "/(version_at|aggregate|export)$"  # a time that looks like seconds is refused
checks.positive_data_acceptance.enabled = false

[[operations]]
include-path = "/v1/mp/releases/{target}"  # the manifest must describe the files
checks.positive_data_acceptance.enabled = false

[[operations]]
include-name = "PUT /v1/dashboard"  # a chart needs exactly one of two optional fields
checks.positive_data_acceptance.enabled = false

[[operations]]
include-name = "PUT /v1/projections/{name}"  # a selection's tags and types follow rules that its schema lacks
checks.positive_data_acceptance.enabled = false

[[operations]]
include-name = "PATCH /v1/overrides"  # a text must be visible, and a key must be the name of a field
checks.positive_data_acceptance.enabled = false

[[operations]]
include-name = "PUT /v1/alarms/{name}/mute"  # JSON Schema takes 1.0 for an integer, which every route refuses
checks.positive_data_acceptance.enabled = false

[[operations]]
include-name = "DELETE /v1/alarms/{name}/mute"  # `part` needs `subject`, which OpenAPI cannot say of parameters
parameters."query.subject" = "oven"

[[operations]]
include-path-regex = "^/v1/tokens"  # a node without tokens refuses them
checks.positive_data_acceptance.enabled = false

[[operations]]
include-path = "/v1/backup"
checks.positive_data_acceptance.enabled = false

[[operations]]
include-path-regex = "/(subscriptions|retention)/.name.$"
checks.positive_data_acceptance.enabled = false
generation.allow-extra-parameters = false  # unknown headers are ignored, as everywhere in HTTP
"""

# Routes that are not fuzzed. Dropping a store would break other requests. A subscription push never ends, and a pull
# may wait for a minute. An alarm, a default target or a connector with a random URL would make the node contact it.
# InfluxDB's routes ignore what they do not know, as InfluxDB does, and a schema cannot describe line protocol.
LEFT_OUT = (
    r"^/(api/v2/write|write|query|ping|health)$|"
    r"^/v1/stores|^/v1/subscriptions/\{name\}/(events|pull)$|"
    r"^/v1/(alarms|inputs|outputs)/\{name\}$|^/v1/alarm-targets$"
)

PHASES = "examples,coverage,fuzzing" if in_soak(1) else "examples,fuzzing"
"""The phase `coverage` sends thousands of requests with boundary values, so only `make soak` runs it."""


@pytest.mark.timeout(700)
@pytest.mark.slow
async def test_the_node_behaves_as_its_openapi_document_describes(tmp_path: Path) -> None:
    """Statuses, media types, headers and bodies match the document. Invalid requests are refused without a crash."""
    config = tmp_path / "schemathesis.toml"
    command = Path(sys.executable).with_name("schemathesis")
    async with running_node(tmp_path / "data") as node:
        history = (await node.call("GET", "/v1/events")).headers["Shoal-History"]
        (tmp_path / "node_hooks.py").write_text(HOOKS)
        config.write_text(CONFIG.replace("{history}", history))
        process = await asyncio.create_subprocess_exec(
            *(str(command), "--config-file", str(config), "run", f"{node.url}/openapi.json"),
            *(
                "--phases",
                PHASES,
                "--max-examples",
                str(in_soak(12, otherwise=1)),
                "--seed",
                str(FIRST_SEED + 1),
            ),
            *("--exclude-path-regex", LEFT_OUT, "--request-timeout", "10", "--no-color"),
            stdout=PIPE,
            stderr=STDOUT,
            cwd=tmp_path,
        )
        output, _ = await asyncio.wait_for(process.communicate(), 600)
        assert process.returncode == 0, output.decode()
        assert (await node.call("GET", "/readyz")).status == 200
