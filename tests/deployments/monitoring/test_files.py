"""The rules and the dashboard, without a cluster."""

import copy
import json
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from distroml.cli.main import run
from tests.deployments.monitoring.shipped import ALERTS, DASHBOARD
from tests.deployments.tools import ROOT, TOOLS, program

HERE = Path(__file__).parent


@pytest.mark.parametrize("name", ["alerts.test.yml", "recording.test.yml"])
def test_rules_pass_promtool(name):
    subprocess.run([program("promtool"), "test", "rules", HERE / name], check=True, timeout=300)


def test_each_alert_has_a_near_miss_and_the_labels_that_its_text_uses():
    tests = yaml.safe_load((HERE / "alerts.test.yml").read_text())["tests"]
    for alert, test in zip(ALERTS, tests, strict=True):
        assert test["name"] == alert["alert"]
        assert any('cluster="bad"' not in one["series"] for one in test["input_series"])
        (fired,) = test["promql_expr_test"][0]["exp_samples"]
        for label in re.findall(r"\$labels\.(\w+)", str(alert["annotations"])):
            assert f'{label}="' in fired["labels"], alert["alert"]


def test_the_advice_names_commands_and_pages_that_exist(capsys):
    advice = " ".join(alert["annotations"]["description"] for alert in ALERTS)
    for command in set(re.findall(r"`distroml((?: [a-z]+)+)", advice)):
        words = command.split()[:2]
        assert run([*words, "--help"]) == 0
        shown = capsys.readouterr().out
        assert f"Usage: distroml {words[0]} " in shown
        assert re.search(rf"Usage: .* {words[-1]} |choices:[^]]*\b{words[-1]}\b", shown), command
    for page in re.findall(r"(?:docs|deploy)/\S+\.md", advice):
        assert (ROOT / page).exists()


def leaves(value, path=()):
    if isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from leaves(inner, (*path, key))
    else:
        yield path, value


def test_grafana_knows_every_field_of_the_dashboard():
    if not any(TOOLS.parent.glob("lib/*/site-packages/grafana_foundation_sdk")):
        pytest.skip("Grafana's SDK is not installed; see 'make deploy-tools'")
    dashboard = copy.deepcopy(DASHBOARD)
    dashboard["panels"][0]["options"]["misspelt"] = True
    known = subprocess.check_output(
        [TOOLS / "python", HERE / "through_sdk.py"],
        input=json.dumps(dashboard).encode(),
        timeout=120,
    )
    unknown = set(leaves(dashboard)) - set(leaves(json.loads(known)))
    assert unknown == {(("panels", 0, "options", "misspelt"), True)}
