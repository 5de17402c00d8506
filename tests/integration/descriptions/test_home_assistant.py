"""The points that Home Assistant writes in line protocol describe their entities."""

from __future__ import annotations

import aiohttp
import pytest

from tests.support.fixtures.http_node import running_node

LONG = "The water meter behind the washing machine 2"


@pytest.mark.parametrize(
    ("fields", "title", "first"),
    [
        (
            f'friendly_name_str="{LONG}",state_class_str="total_increasing",unit_of_measurement_str="L",value=7',
            LONG,
            {"value": 7, "unit": "L", "counter": True},
        ),
        ('max=9,temperature=3,state_class_str="total",value=7', "Back door", {"value": 7, "counter": False}),
        (
            'device_class_str="door",value=1,state="on"',
            "Back door",
            {"words": {"on": "open", "off": "closed"}},
        ),
        ('state="below_horizon",elevation=-4', "Back door", {"value": "below_horizon"}),
    ],
)
async def test_an_entity_has_its_name_and_leads_with_its_state(tmp_path, fields, title, first):
    async with running_node(tmp_path) as node, aiohttp.ClientSession(raise_for_status=True) as session:
        line = f"sensor.back_door,domain=sensor,entity_id=back_door,site=a {fields}"
        (await session.post(f"{node.url}/write?db=main", data=line.encode())).release()
        (stream,) = (await node.call("GET", "/v1/latest")).json["streams"]
    assert (stream["title"], {key: stream["fields"][0][key] for key in first}) == (title, first)
