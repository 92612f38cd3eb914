"""Prints the OpenAPI document, from which ``make dashboard-types`` generates the dashboard's types."""

import json

from tests.client.generate_types import document

if __name__ == "__main__":
    print(json.dumps(document()))
