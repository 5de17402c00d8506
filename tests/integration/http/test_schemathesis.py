"""Schemathesis reads `/openapi.json` of a real board and tries to catch it doing what the document does not say."""

from __future__ import annotations

import asyncio
import sys
from asyncio.subprocess import PIPE, STDOUT
from pathlib import Path

import pytest

from tests.support.fixtures.http_node import running_board
from tests.support.simulation.seeds import FIRST_SEED, in_soak

# A read that waits for a position which never comes is answered by 503, as documented, but slowly. A position after the
# head is refused, and so is another history than the store's, before anything else is looked at. And what no schema
# says may be refused: a version expected both here and there, data both as it is and as base64, a selector of another
# type's form, a retention policy without a limit, 1.0 for a whole number, an increment of a backup that nobody made.
CONFIG = """
[parameters]
"query.wait_for" = 0
"query.after" = 0
"query.history" = "{history}"

[checks]
positive_data_acceptance.expected-statuses = ["2xx", 404, 409, 410, 412]

[[operations]]
include-method = "POST"
checks.positive_data_acceptance.enabled = false

[[operations]]
include-path-regex = "^/v1/(events|streams/.stream_id.)$"  # Last-Event-ID is a position too
checks.positive_data_acceptance.enabled = false
generation.allow-extra-parameters = false  # headers that nobody knows are ignored, as everywhere in HTTP

[[operations]]
include-path-regex = "^/v1/(series|related)$"  # each needs one of two optional parameters
checks.positive_data_acceptance.enabled = false

[[operations]]
include-path = "/v1/mp/releases/{target}"  # the manifest must describe the files
checks.positive_data_acceptance.enabled = false

[[operations]]
include-path = "/v1/backup"
checks.positive_data_acceptance.enabled = false

[[operations]]
include-path-regex = "/(subscriptions|retention)/.name.$"
checks.positive_data_acceptance.enabled = false
"""

# Stores are dropped by one of these, under the feet of the others. And what is pushed has no end, what is pulled may
# take a minute to come. An alarm with a generated target would make the board contact that host.
LEFT_OUT = r"^/v1/stores|^/v1/subscriptions/\{name\}/(events|pull)$|^/v1/alarms/\{name\}$"

PHASES = "examples,coverage,fuzzing" if in_soak(1) else "examples,fuzzing"
"""`coverage` sends thousands of requests at the limits of the schemas, which is for `make soak`."""


@pytest.mark.timeout(700)
@pytest.mark.soak
async def test_the_board_does_what_its_document_says(tmp_path: Path) -> None:
    """Statuses, media types, headers, bodies as documented; what breaks the schema is refused; nothing fails."""
    config = tmp_path / "schemathesis.toml"
    command = Path(sys.executable).with_name("schemathesis")
    async with running_board(tmp_path / "data") as board:
        history = (await board.call("GET", "/v1/events")).headers["Shoal-History"]
        config.write_text(CONFIG.replace("{history}", history))
        process = await asyncio.create_subprocess_exec(
            *(str(command), "--config-file", str(config), "run", f"{board.url}/openapi.json"),
            *("--phases", PHASES, "--max-examples", str(in_soak(12)), "--seed", str(FIRST_SEED + 1)),
            *("--exclude-path-regex", LEFT_OUT, "--request-timeout", "10", "--no-color"),
            stdout=PIPE,
            stderr=STDOUT,
            cwd=tmp_path,
        )
        output, _ = await asyncio.wait_for(process.communicate(), 600)
        assert process.returncode == 0, output.decode()
        assert (await board.call("GET", "/readyz")).status == 200
