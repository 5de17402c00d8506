"""The alerting rules give one alert for each cause, and use only what a node exports."""

from __future__ import annotations

import re
import shutil
import subprocess
from importlib.resources import files

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from tests.support.fixtures.http_node import running_node
from tools.manual import DOCS

TEXT = (files("shoal.observe") / "shoal.rules.yml").read_text()
RULES = yaml.safe_load(TEXT)["groups"][0]["rules"]
LEVELS = {"damage": "critical", "no-quorum": "critical", "backup-running": "info"}
ALWAYS, NEVER = "1x9", "0x9"


def up(instance, values=ALWAYS, cluster="home"):
    return [{"series": f'up{{job="shoal",cluster="{cluster}",instance="{instance}"}}', "values": values}]


def reports(instances, kind, values=ALWAYS):
    labels = f'job="shoal",cluster="home",kind="{kind}",level="{LEVELS.get(kind, "warning")}"'
    return [
        {"series": f'shoal_problems{{{labels},instance="{each}"}}', "values": values} for each in instances
    ]


def down(instance):
    return f'{{alertname="ShoalNodeDown",severity="critical",instance="{instance}"}}'


def problem(kind, instance=None):
    own = (
        f'alertname="ShoalNodeProblem",instance="{instance}"'
        if instance
        else 'alertname="ShoalClusterProblem"'
    )
    return f'{{{own},kind="{kind}",severity="{LEVELS.get(kind, "warning")}"}}'


TWO = up("a") + up("b")
MISS_ONE = TWO + reports("ab", "member-down") + reports("ab", "no-margin")
CASES = {
    "healthy": (up("a") + reports("a", "damage", NEVER) + reports("a", "backup-running"), []),
    "restart": (up("a", "1 1 1 1 0 0 1") + reports("a", "no-leader", "_ _ _ _ _ 1 stale"), []),
    "no target": ([], ['{alertname="ShoalNodeDown",severity="critical"}']),
    "dead member": (MISS_ONE + up("c", NEVER), [down("c")]),
    "member that is not scraped": (MISS_ONE, [problem("member-down")]),
    "dead node elsewhere": (MISS_ONE + up("c", NEVER, "barn"), [down("c"), problem("member-down")]),
    "partition": (MISS_ONE + up("c") + reports("c", "no-quorum"), [problem("no-quorum")]),
    "two voters": (TWO + reports("ab", "no-margin"), [problem("no-margin")]),
    "damage": (TWO + reports("b", "damage") + reports("a", "alarm-firing"), [problem("damage", "b")]),
    "stopped backups": (TWO + reports("ab", "backup-stopped"), [problem("backup-stopped")]),
    "new leader": (
        TWO + reports("a", "connector-failing", "1x4 stale") + reports("b", "connector-failing", "_x5 1"),
        [problem("connector-failing")],
    ),
    "kind of a later release": (TWO + reports("a", "novel"), [problem("novel", "a")]),
}


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("promtool"), reason="install prometheus, which has promtool")
def test_promtool_accepts_the_manuals_setup_and_finds_one_alert_for_each_cause(tmp_path):
    firing = {
        "expr": 'count by (alertname, severity, instance, kind) (ALERTS{alertstate="firing"})',
        "eval_time": "5m",
    }
    tests = [
        {
            "name": name,
            "interval": "1m",
            "input_series": series,
            "promql_expr_test": [firing | {"exp_samples": [{"labels": each, "value": 1} for each in alerts]}],
        }
        for name, (series, alerts) in CASES.items()
    ]
    [setup] = re.findall(r"```yaml\n(.*?)```", (DOCS / "operate/monitoring.md").read_text(), re.DOTALL)
    (tmp_path / "prometheus.yml").write_text(setup)
    (tmp_path / "shoal.token").touch()
    (tmp_path / "shoal.rules.yml").write_text(TEXT)
    (tmp_path / "tests.yml").write_text(yaml.safe_dump({"rule_files": ["shoal.rules.yml"], "tests": tests}))
    for words in (
        "check rules --lint-fatal shoal.rules.yml",
        "check config prometheus.yml",
        "test rules tests.yml",
    ):
        subprocess.run(["promtool", *words.split()], cwd=tmp_path, check=True)


async def test_a_node_exports_every_metric_and_label_of_the_rules(tmp_path):
    async with running_node(tmp_path) as node:
        families = text_string_to_metric_families((await node.call("GET", "/metrics")).body.decode())
    expressions = re.sub(r'"[^"]*"', "", " ".join(rule["expr"] for rule in RULES))
    used = {*re.findall(r"[a-z_][\w:]*", expressions), *re.findall(r"\$labels\.(\w+)", TEXT)}
    samples = [sample for family in families for sample in family.samples if sample.name in used]
    exported = {name for sample in samples for name in (sample.name, *sample.labels)}
    of_prometheus = {"up", "job", "instance", "cluster", "absent", "max", "by", "on", "or", "unless"}
    assert used - of_prometheus - {rule.get("record") for rule in RULES} == exported


def test_the_rules_name_only_kinds_of_findings_that_exist():
    manual = (DOCS / "reference/findings.md").read_text()
    for pattern in re.findall(r'kind[!=~]+"([^"]*)"', TEXT):
        for name in re.findall(r"[a-z][a-z-]+", pattern):
            assert re.search(f"`{name}[`-]", manual), name
