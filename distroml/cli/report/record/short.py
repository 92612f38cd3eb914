"""The short record, which most hosts of a large run write. Its size does not depend on the number of ranks. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from distroml.cli.report.verdicts import MAX_EVIDENCE_LINES

MAX_INCIDENTS: Final = 6
"""The first incident and the last ones, as in a summary."""
MAX_SAID_CHARACTERS: Final = 6000
MAX_NAMED: Final = 16
_OF_A_CAUSE: Final = ("kind", "code", "rank", "node", "exit_code", "signal", "refusal")

Json = dict[str, Any]


def requests(path: str) -> list[str]:
    """Return the requests of a short record, given that for the job. A node answers them without other hosts' reports."""
    return [f"{path}/incidents", f"{path}/timeline"]


def short_job(job: Mapping[str, Any]) -> Json:
    """Return a job without its lists of ranks and nodes."""
    generation = job.get("current_generation")
    generation = generation and generation | {"joining": [], "spares": []}
    return {**job, "workers": [], "spares": [], "current_generation": generation}


def short_story(path: str, bodies: Mapping[str, Json]) -> dict[str, Json]:
    """Return a few incidents with their verdicts, and a timeline with only its totals and their costs.

    Args:
        path: the request for the job, with which the keys of ``bodies`` begin.
    """
    short, kept = {}, []
    if listed := bodies.get(f"{path}/incidents"):
        kept = listed["incidents"][:1] + listed["incidents"][1:][1 - MAX_INCIDENTS :]
        short[f"{path}/incidents"] = listed | {"incidents": [*map(_short_incident, kept)]}
    if timeline := bodies.get(f"{path}/timeline"):
        numbers = {incident["number"] for incident in kept}
        failures = [failure for failure in timeline["failures"] if failure["number"] in numbers]
        dropped: Json = {"periods": [], "generations": [], "checkpoints": []}
        short[f"{path}/timeline"] = timeline | dropped | {"failures": failures}
    return short


def _short_incident(incident: Json) -> Json:
    cause = {key: value for key, value in incident["cause"].items() if key in _OF_A_CAUSE}
    if verdict := incident.get("verdict"):
        long = [key for key in ("ranks", "hosts", "echoes") if len(verdict.get(key, ())) > MAX_NAMED]  # fmt: skip
        evidence = verdict.get("evidence", [])[:MAX_EVIDENCE_LINES]
        verdict = verdict | {key: [] for key in long} | {"evidence": evidence}
    return incident | {"cause": cause, "collateral": [], "verdict": verdict}
