"""Prints a dashboard after a round trip through Grafana's own models, which drop the fields they do not know."""

import json
import sys

from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.cog.plugins import register_default_plugins
from grafana_foundation_sdk.models.dashboard import Dashboard

register_default_plugins()
sys.stdout.write(JSONEncoder().encode(Dashboard.from_json(json.load(sys.stdin))))
