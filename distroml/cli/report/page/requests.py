"""Pure functions that list the API requests whose answers the job's page shows. Every answer is bounded in size.

The page works with any of the answers missing, except that of ``job_request``.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final
from urllib.parse import urlencode

MAX_METRICS: Final = 32
MAX_POINTS: Final = 1000
FIRST_LINES: Final = 300
LAST_LINES: Final = 3000
FAILURE_LINES: Final = 200
MAX_FAILURES_WITH_LINES: Final = 8


def job_request(job_id: str) -> str:
    """Return the path of the job itself, with which all other paths begin."""
    return f"/api/jobs/{job_id}"


def story_requests(job_id: str) -> list[str]:
    """Return the small requests, which tell what has happened."""
    job = job_request(job_id)
    return [job, f"{job}/incidents", f"{job}/timeline", f"{job}/checkpoints"]


def bulk_requests(job_id: str, bodies: Mapping[str, Any]) -> list[str]:
    """Return the big requests, for curves and output, as far as earlier answers determine them.

    Ask for the story first. Then call this, ask for what it returns, and call it once more: two rounds suffice.

    Args:
        bodies: the JSON of the successful answers so far, by request.
    """
    job = job_request(job_id)
    names = f"{job}/metrics?name=loss&max_points=1"
    last = f"{job}/logs/lines?limit={LAST_LINES}"
    requests = [names, last]
    if known := bodies.get(names, {}).get("names"):
        requests.append(_curves(job, known))
    if bodies.get(last, {}).get("more") and bodies[last]["lines"]:
        incidents = bodies.get(f"{job}/incidents", {}).get("incidents", ())
        requests += _earlier_lines(job, incidents, bodies[last]["lines"][0]["at"])
    return requests


def _curves(job: str, names: list[str]) -> str:
    chosen = sorted(names, key=lambda name: "loss" not in name.lower())[:MAX_METRICS]
    query = {"name": chosen, "max_points": MAX_POINTS, "times": "true"}
    return f"{job}/metrics?{urlencode(query, doseq=True)}"


def _earlier_lines(job: str, incidents: list[dict[str, Any]], known_since: str) -> list[str]:
    """Return the requests for the start of a long log, and for the output that led to its newest failures."""
    ends = [incident["formed_at"] or incident["decided_at"] for incident in incidents]
    since = datetime.fromisoformat(known_since)
    earlier = [at for at in ends if datetime.fromisoformat(at) < since][-MAX_FAILURES_WITH_LINES:]
    queries = [
        {"direction": "forward", "limit": FIRST_LINES},
        *({"at": at, "limit": FAILURE_LINES} for at in earlier),
    ]
    return [f"{job}/logs/lines?{urlencode(query)}" for query in queries]
