"""Small answers of the API, and records made of them."""

from __future__ import annotations

import msgspec

from distroml.cli.report.record import format
from distroml.cli.report.record.format import Answer, Ending, Launcher, Record

JOB_ID, START = "job-0123", 1_800_000_000.0
PATH = f"/api/jobs/{JOB_ID}"
LOG = f"{PATH}/logs/lines?limit=3000"
ENDED = Ending(at=START + 50)


def job(status="COMPLETED", **changes):
    is_over = status in ("COMPLETED", "FAILED", "CANCELLED")
    return {
        "job_id": JOB_ID, "name": "train", "status": status, "reason": "", "generation": 1, "restarts": 0,
        "step": 60, "incidents": 0, "workers": [], "spec": {"script": "python train.py"},
        "created_at": format.timestamp(START), "started_at": format.timestamp(START),
        "finished_at": format.timestamp(START + 50) if is_over else None,
    } | changes  # fmt: skip


def incident(number=1, summary="rank 1 on host b was killed", evidence=(), **changes):
    at = format.timestamp(START + 20)
    return {
        "number": number, "generation": number, "next_generation": number + 1, "reason": "a kill", "cause": {},
        "observed_at": at, "decided_at": at, "formed_at": at, "highest_step": 35, "steps_lost": 15,
        "verdict": {"kind": "killed", "summary": summary, "evidence": list(evidence)},
    } | changes  # fmt: skip


def log(*texts, rank=0):
    lines = [
        {"id": text, "generation": 1, "rank": rank, "at": text, "line": text} for text in texts
    ]
    return {"lines": lines, "more": False}


def record(of=None, incidents=(), *, host="a", state=None, output=None, **launcher):
    of = (of or job()) | {"incidents": len(incidents)}
    bodies = {PATH: of, f"{PATH}/incidents": {"incidents": list(incidents)}}
    if output:
        bodies[LOG] = output
    facts = {"started_at": START, "heard_at": START + 50, "ending": ENDED, "script": "train.py"}
    return Record(
        job_id=JOB_ID,
        recorded_at=format.timestamp(START + 50),
        launchers=[Launcher(host=host, **facts | launcher)],
        state=state,
        responses={path: Answer(200, body) for path, body in bodies.items()},
    )


def store(folder, what, run="one"):
    """Write a record under the name that its launcher would give it, and return the path."""
    (launcher,) = what.launchers
    name = format.new_name(launcher.started_at, run, format.tag_of(launcher.host))
    folder.mkdir(parents=True, exist_ok=True)
    (path := folder / str(name)).write_bytes(msgspec.json.encode(what))
    return path
