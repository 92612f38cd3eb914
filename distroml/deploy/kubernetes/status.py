"""Pure conversions from a TrainingJob to a job spec, and from a job to its status and events."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec

from distroml.common.text.shortening import shortened
from distroml.errors import DistroMLError, InvalidSpec, TooManyRequests
from distroml.spec.labels import MAX_TAGS, with_plain_tags

UID_TAG: Final = "kubernetes.uid"
SPEC_TAG: Final = "kubernetes.spec"
MAX_NAME_CHARACTERS: Final = 63
MAX_MESSAGE_BYTES: Final = 1000
SYNCED: Final = "Synced"
_PHASES_OF_CONDITION: Final = {
    "Running": ("Running",),
    "Complete": ("Completed",),
    "Failed": ("Failed", "Cancelled"),
}
_SPEC_CHANGED: Final = (
    "The spec was changed after it was submitted, which has no effect on the job. Undo the change, "
    "or start another job with 'kubectl replace --force'."
)

Document = Mapping[str, Any]


class Condition(NamedTuple):
    type: str
    holds: bool
    reason: str
    message: str = ""


class Event(NamedTuple):
    type: str
    reason: str
    message: str


def submission(resource: Document) -> dict[str, Any]:
    """Return the job spec for a TrainingJob, with tags that link the job to the resource."""
    spec, metadata = with_plain_tags(dict(resource["spec"])), resource["metadata"]
    operator_tags = {UID_TAG: metadata["uid"], SPEC_TAG: _digest(resource)}
    tags = (spec.get("tags") or {}) | operator_tags
    if len(tags) > MAX_TAGS:
        raise InvalidSpec(f"tags: a TrainingJob may have {MAX_TAGS - len(operator_tags)} at most.")
    return {"name": metadata["name"][:MAX_NAME_CHARACTERS].rstrip(".-"), **spec, "tags": tags}


def owns(resource: Document, job: Document) -> bool:
    """Return whether ``job`` belongs to ``resource``, judging by its immutable submission tags."""
    return bool(job["spec"].get("tags", {}).get(UID_TAG) == resource["metadata"]["uid"])


def is_settled(resource: Document) -> bool:
    """Return whether the resource's job has finished and its status reflects the current spec."""
    status = resource.get("status", {})
    is_current = status.get("observedGeneration") == resource["metadata"]["generation"]
    return is_current and "completionTime" in status


def of_job(resource: Document, job: Document, now: str) -> dict[str, Any]:
    """Return the resource's status, updated from its job."""
    # A separate phase would post two events for every checkpoint.
    phase = "Running" if job["status"] == "CHECKPOINTING" else job["status"].capitalize()
    synced = Condition(SYNCED, True, "Submitted", f"Submitted as {job['job_id']}.")
    if job["spec"]["tags"].get(SPEC_TAG) != _digest(resource):
        synced = Condition(SYNCED, False, "SpecChanged", _SPEC_CHANGED)
    others = (Condition(kind, phase in some, phase) for kind, some in _PHASES_OF_CONDITION.items())
    fields = {
        "phase": phase,
        "message": shortened(job["reason"], MAX_MESSAGE_BYTES),
        "jobId": job["job_id"],
        "project": job["project"],
        "step": job["step"],
        "totalSteps": job["total_steps"],
        "checkpointStep": job["checkpoints"]["newest_step"],
        "workers": 0 if job["finished_at"] else len(job["workers"]),
        "restarts": job["restarts"],
        "startTime": job["started_at"],
        "completionTime": job["finished_at"],
    }
    return _updated(resource, fields, [synced, *others], now)


def of_error(resource: Document, error: DistroMLError, now: str) -> dict[str, Any]:
    """Return the resource's status after a failure to submit or read its job.

    Fields that were already known about the job are preserved.
    """
    message = shortened(error.detail, MAX_MESSAGE_BYTES)
    fields = {"message": message}
    if "jobId" not in resource.get("status", {}):
        refused = error.status < 500 and not isinstance(error, TooManyRequests)
        fields["phase"] = "Rejected" if refused else "Pending"
    return _updated(
        resource, fields, [Condition(SYNCED, False, type(error).__name__, message)], now
    )


def events(old: Document, new: Document) -> list[Event]:
    """Return the Kubernetes events to post for a status change."""
    new_events = []
    synced = _conditions(new)[SYNCED]
    if synced["reason"] != _conditions(old).get(SYNCED, {}).get("reason"):
        kind = "Normal" if synced["status"] == "True" else "Warning"
        new_events.append(Event(kind, synced["reason"], synced["message"]))
    # Most recoveries are over before the next poll, so the phase does not show them.
    if new.get("restarts", 0) > old.get("restarts", 0):
        message = f"Restart {new['restarts']}; see 'distroml incidents {new['jobId']}'."
        new_events.append(Event("Warning", "Restarted", message))
    if "jobId" in new and new.get("phase") != old.get("phase"):
        kind = "Warning" if new["phase"] in ("Failed", "Recovering") else "Normal"
        new_events.append(Event(kind, new["phase"], new["message"]))
    return new_events


def _updated(
    resource: Document, fields: Document, conditions: list[Condition], now: str
) -> dict[str, Any]:
    old = resource.get("status", {})
    known = _conditions(old)
    for condition in conditions:
        before, holds = known.get(condition.type, {}), str(condition.holds)
        since = before["lastTransitionTime"] if before.get("status") == holds else now
        known[condition.type] = {
            "type": condition.type,
            "status": holds,
            "reason": condition.reason,
            "message": condition.message,
            "lastTransitionTime": since,
        }
    generation = resource["metadata"]["generation"]
    new = {**old, **fields, "observedGeneration": generation, "conditions": list(known.values())}
    return {name: value for name, value in new.items() if value is not None}


def _conditions(status: Document) -> dict[str, Document]:
    return {condition["type"]: condition for condition in status.get("conditions", ())}


def _digest(resource: Document) -> str:
    return hashlib.sha256(msgspec.json.encode(resource["spec"], order="sorted")).hexdigest()[:16]
