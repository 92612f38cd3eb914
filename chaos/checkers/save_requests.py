"""Guarantee: a checkpoint request is never lost, and counts once however often it is retried.

The log counts each job's requests. The checks are:

- The counter has one value at each log index and never decreases.
- Its final value lies between the number of acknowledged idempotency keys and the number that may have taken effect.
"""

from __future__ import annotations

import itertools
from collections import defaultdict

from chaos.checkers.facts import History, Limits, of, violation
from chaos.records import JobEnded, Operation, Outcome, Violation

NAME = "save_requests"


def check(history: History, limits: Limits) -> list[Violation]:
    """Find checkpoint requests that were lost or counted twice."""
    operations = [operation for operation in of(history, Operation) if operation.job_id is not None]
    by_job: dict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        if operation.kind in ("checkpoint_now", "read_checkpoints"):
            by_job[str(operation.job_id)].append(operation)
    ends = {job.job_id: job for job in of(history, JobEnded)}
    violations = []
    for job_id, job_operations in by_job.items():
        violations += _order(job_id, job_operations)
        violations += _count(job_id, job_operations, ends.get(job_id))
    return violations


def _order(job_id: str, operations: list[Operation]) -> list[Violation]:
    responses = [
        operation
        for operation in operations
        if operation.outcome is Outcome.OK
        and operation.log_index is not None
        and "save_request" in operation.result
    ]
    responses.sort(key=lambda operation: operation.log_index or 0)
    violations = []
    for before, after in itertools.pairwise(responses):
        numbers = before.result["save_request"], after.result["save_request"]
        same = before.log_index == after.log_index
        if numbers[1] < numbers[0] or (same and numbers[1] != numbers[0]):
            what = (
                f"job {job_id} had {before.result['save_request']} requests for a checkpoint at index "
                f"{before.log_index} and {after.result['save_request']} at {after.log_index}"
            )
            violations.append(violation(NAME, what, [before, after], job_id=job_id))
    return violations


def _count(job_id: str, operations: list[Operation], ended: JobEnded | None) -> list[Violation]:
    requests: dict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        if operation.kind == "checkpoint_now" and operation.key is not None:
            requests[operation.key].append(operation)
    acknowledged = [
        tries
        for tries in requests.values()
        if any(operation.outcome is Outcome.OK for operation in tries)
    ]
    possibly_applied = [
        tries
        for tries in requests.values()
        if any(operation.outcome is not Outcome.FAILED for operation in tries)
    ]
    if ended is None or not ended.state:
        return []
    if not len(acknowledged) <= ended.save_request <= len(possibly_applied):
        what = (
            f"job {job_id} counts {ended.save_request} requests for a checkpoint; {len(acknowledged)} were "
            f"acknowledged and {len(possibly_applied)} may have had an effect"
        )
        shown = [operation for tries in possibly_applied for operation in tries]
        return [violation(NAME, what, [*shown[:3], ended], job_id=job_id)]
    return []
