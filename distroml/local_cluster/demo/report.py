"""Checking of the demo's results against its expectations, and their output as tables and JSON."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec import Struct

from distroml.cli.commands.incidents import print_incidents
from distroml.cli.context import print_table
from distroml.common.text.sizes import size
from distroml.local_cluster.demo.story import Facts

if TYPE_CHECKING:
    from distroml.client import types

LEAST_ACCURACY = 0.85


class Verdict(Struct, frozen=True):
    """One expectation of the demo, whether it held, and what was observed."""

    expected: str
    held: bool
    found: str


Copies = Callable[[str], Sequence[Path]]
"""A function that returns the copies of a store file on the nodes' disks."""


def judge(facts: Facts, copies: Copies) -> list[Verdict]:
    """Check each of the demo's expectations against its observations and the files on disk."""
    job, reached = facts.job, accuracy(facts.job)
    recovered = [incident for incident in facts.incidents if incident["recovered_at"] is not None]
    by_worker, by_leader = _caused_by_worker(facts), _caused_by_leader(facts)
    intact = [
        checkpoint for checkpoint in facts.checkpoints if _manifest_is_intact(copies, checkpoint)
    ]
    repeated_steps = sum(incident["steps_lost"] or 0 for incident in recovered)
    return [
        Verdict("the job is COMPLETED", job.get("status") == "COMPLETED", _status(job)),
        Verdict("the worker's death was recovered from", _over(by_worker), _told(by_worker)),
        Verdict("the leader's death was recovered from", _over(by_leader), _told(by_leader)),
        Verdict(
            "a new leader was elected",
            facts.new_leader not in (None, facts.killed_leader),
            f"{facts.killed_leader or '-'} → {facts.new_leader or '-'}",
        ),
        Verdict("the killed node came back", facts.node_back, facts.killed_leader or "-"),
        Verdict(
            f"accuracy is above {LEAST_ACCURACY}",
            reached is not None and reached > LEAST_ACCURACY,
            "-" if reached is None else f"{reached:.4f}",
        ),
        Verdict(
            "checkpoints are committed, their manifests intact on disk",
            0 < len(intact) == len(facts.checkpoints),
            f"{len(intact)} of {len(facts.checkpoints)}",
        ),
        Verdict(
            "every step was done",
            job.get("step") == facts.steps,
            f"{job.get('step')} of {facts.steps}, {repeated_steps} of them twice",
        ),
    ]


def show(facts: Facts, verdicts: list[Verdict]) -> None:
    """Print the demo's checkpoints, incidents, measurements and verdicts as tables."""
    _heading("Committed checkpoints")
    print_table(
        ("STEP", "EPOCH", "GENERATION", "SHARDS", "SIZE", "MANIFEST"),
        (
            (
                *(checkpoint[name] for name in ("step", "epoch", "generation", "shards")),
                size(checkpoint["size_bytes"]),
                f"{checkpoint['directory'].rpartition('/')[2]}/{checkpoint['manifest']}",
            )
            for checkpoint in facts.checkpoints
        ),
        empty="none",
        right=("STEP", "EPOCH", "GENERATION", "SHARDS", "SIZE"),
    )
    _heading("Incidents")
    print_incidents(facts.incidents)
    _heading("Numbers")
    numbers = {
        "final accuracy": _number(accuracy(facts.job)),
        "state digest": (facts.job.get("result") or {}).get("state_digest", "-"),
        **{
            name.replace("_", " ") + " s": f"{value:.2f}" for name, value in facts.timings_s.items()
        },
        "wall time s": f"{facts.wall_s:.1f}",
    }
    print_table(("WHAT", "VALUE"), numbers.items(), empty="")
    _heading("Verdict")
    print_table(
        ("", "EXPECTED", "FOUND"),
        (("✓" if verdict.held else "✗", verdict.expected, verdict.found) for verdict in verdicts),
        empty="",
    )


def write_json(file: Path, facts: Facts, verdicts: list[Verdict]) -> None:
    """Write the demo's observations and verdicts to a JSON file."""
    document: dict[str, Any] = {
        "held": bool(verdicts) and all(verdict.held for verdict in verdicts),
        "accuracy": accuracy(facts.job),
        "verdicts": verdicts,
        **msgspec.to_builtins(facts),
    }
    file.write_bytes(msgspec.json.format(msgspec.json.encode(document), indent=2) + b"\n")


def accuracy(job: Mapping[str, Any]) -> float | None:
    """Return the job's first final metric whose name contains "accuracy", or ``None`` if there is none."""
    metrics = (job.get("result") or {}).get("metrics", {})
    return next((float(v) for name, v in metrics.items() if "accuracy" in name), None)


def _caused_by_worker(facts: Facts) -> types.IncidentView | None:
    victim = facts.killed_worker or {}
    return next(
        (
            incident
            for incident in facts.incidents
            if incident["cause"].get("pid") == victim.get("pid", -1)
        ),
        None,
    )


def _caused_by_leader(facts: Facts) -> types.IncidentView | None:
    # The failure may first be detected as the node's silence or as its worker's exit.
    worker = _caused_by_worker(facts)
    others = [incident for incident in facts.incidents if incident is not worker]
    return next(
        (incident for incident in others if incident["cause"].get("node") == facts.killed_leader),
        None,
    )


def _manifest_is_intact(copies: Copies, checkpoint: types.CheckpointView) -> bool:
    """Return whether at least one node has a checkpoint's manifest, and every copy is intact."""
    files = copies(f"{checkpoint['directory']}/{checkpoint['manifest']}")
    try:
        hashes = {_sha256(file) for file in files}
    except OSError:
        return False
    return hashes == {checkpoint["manifest_sha256"]}


def _sha256(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()


def _over(incident: types.IncidentView | None) -> bool:
    return incident is not None and incident["recovered_at"] is not None


def _told(incident: types.IncidentView | None) -> str:
    if incident is None:
        return "no such incident"
    total = incident["phases_ms"].get("total")
    took = "not over" if total is None else f"{total:.0f} ms"
    return f"{took}: {incident['reason']}"


def _status(job: Mapping[str, Any]) -> str:
    return f"{job.get('status', 'never submitted')}: {job.get('reason', '')}"


def _number(value: float | None) -> str:
    return "-" if value is None else f"{value:.4f}"


def _heading(text: str) -> None:
    print(f"\n{text}\n{'─' * len(text)}")
