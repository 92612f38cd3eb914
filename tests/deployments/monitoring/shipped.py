"""What deploy/monitoring contains."""

import json

import yaml

from tests.deployments.tools import ROOT

PROMETHEUS = ROOT / "deploy" / "monitoring" / "prometheus"
DASHBOARD_FILE = PROMETHEUS.parent / "grafana" / "dashboards" / "distroml.json"
DASHBOARD = json.loads(DASHBOARD_FILE.read_text())


def _rules(name):
    groups = yaml.safe_load((PROMETHEUS / name).read_text())["groups"]
    return [rule for group in groups for rule in group["rules"]]


RECORDS, ALERTS = _rules("recording.rules.yml"), _rules("alerts.rules.yml")
