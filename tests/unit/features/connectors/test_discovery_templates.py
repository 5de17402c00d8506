"""Which field a value template reads, and whether it shows the field as it is."""

import pytest

from shoal.features.connectors.mqtt.discovery.templates import reading_of


@pytest.mark.parametrize(
    ("template", "field"),
    [
        (None, "value"),
        ("{{ value }}", "value"),
        ("{{ value_json }}", "value"),
        ("{{value|float|round(1)}}", "value"),
        ("{{ float(value) | round(2) }}", "value"),
        ("{{ value_json.value }}", "value"),
        ("{{ value_json.state_l1 }}", "state_l1"),
        ('{{ value_json["soil moisture"] }}', "soil moisture"),
        ("{{value_json['DS18B20-2'].Temperature}}", "DS18B20-2.Temperature"),
        ("{{value_json['PMS5003']['PM2.5']}}", "/PMS5003/PM2.5"),
        ("{{ value_json.ENERGY.Power[1] }}", "ENERGY.Power.1"),
        ("{{ value_json[0].level }}", "value.0.level"),
        ("{{ value_json['0'].level }}", "0.level"),
        ("{{ value_json.get('tank', {}).get('level') }}", "tank.level"),
        ("{{ value_json.tempc | is_defined }}", "tempc"),
        ("{{ value_json.größe | int(0) }}", "größe"),
        ("{{ (value_json.t | float(default=0)) | round(1) }}", "t"),
        ("{{ value_json[\"note\"] | default('',True) | string | truncate(254, True, '', 0) }}", "note"),
        ("{{value_json['28-1'].t if value_json['28-1'] is defined and value_json.ok else -55}}", "28-1.t"),
        ("{% if value_json.t is defined %}\n {{ value_json.t }}\n{% else %}{{ this.state }}{% endif %}", "t"),
    ],
)
def test_a_path_with_harmless_filters_is_plain(template, field):
    assert reading_of(template) == (field, True)


@pytest.mark.parametrize(
    ("template", "field"),
    [
        ("{{ value_json.energy / 1000 }}", "energy"),
        ("{{ float(value|float) * 3.6 | round(2) }}", "value"),
        ("{{ -value_json.power }}", "power"),
        ("{{ value_json.a-1 }}", "a"),
        ("{{ value_json.power | multiply(10) }}", "power"),
        ("{{ value_json.power | abs }}", "power"),
        ("{{ value | int(base=16) }}", "value"),
        ("{{ value | int(0, 16) }}", "value"),
        ("{{ value_json.t }}0", "t"),
        ("{{ value.split(',')[0] }}", "value"),
        ("{{ (value_json.t if value_json.t else 0) / 10 }}", "t"),
        ("{{ value_json.t if value_json.t < 99 else value_json.t / 10 }}", "t"),
        ("{{ 'ON' if value_json.open else 'OFF' }}", "open"),
        ("{% if value_json.open %}true{% else %}false{% endif %}", "open"),
        ("{% set t = value_json.t * 2 %}{{ t }}", "t"),
        ("{{ value_json.a + value_json.b }}", None),
        ("{{ now() }}", None),
        ("{{ value_json.t }}" + " " * 2000, None),
        (7, None),
    ],
)
def test_any_other_template_calculates(template, field):
    assert reading_of(template) == (field, False)
