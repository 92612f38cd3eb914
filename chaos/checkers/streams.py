"""Guarantee: a stream delivers every item once and in order, even when it is resumed at another node.

Each stream is compared with an uninterrupted read after the run. The metrics or logs of one rank in one generation form
a sequence, and a follower must have received a prefix of it. The tail may be missing only after a fault, since the node
that held it may have been down when the stream closed. Receiving more than the final read contains means that data was
lost.

Events must not repeat, and their log indexes must not decrease.
"""

from __future__ import annotations

from collections import defaultdict

from chaos.checkers.facts import History, Limits, of, violation
from chaos.checkers.items import source
from chaos.records import FaultBegan, Operation, Streamed, Violation

NAME = "streams"
FORGETFUL = "disk"
"""The family of faults that can destroy data held by only one node."""


def check(history: History, limits: Limits) -> list[Violation]:
    """Find stream items that were lost, duplicated or reordered."""
    faults = of(history, FaultBegan)
    forgetful = any(fault.family == FORGETFUL for fault in faults)
    submitted = {
        operation.job_id: operation.invoked_s
        for operation in reversed(of(history, Operation))
        if operation.kind == "submit"
    }
    streams = of(history, Streamed)
    whole = {
        (stream.job_id, stream.stream): stream
        for stream in streams
        if stream.reference and stream.ended
    }
    violations = []
    for stream in streams:
        if stream.error:
            what = f"the {stream.stream} of job {stream.job_id} could not be followed on: {stream.error}"
            violations.append(violation(NAME, what, [stream], job_id=stream.job_id))
        if stream.reference:
            continue
        if stream.stream == "events":
            violations += _events(stream)
        elif (reference := whole.get((stream.job_id, stream.stream))) is not None:
            began_s = submitted.get(stream.job_id, 0.0)
            undisturbed = not any(
                began_s <= fault.at_s <= stream.at_s for fault in faults
            ) and not any(fault.at_s < began_s for fault in faults)
            problem = _compared(
                stream, reference, forgetful=forgetful, to_the_end=undisturbed and stream.ended
            )
            if problem:
                what = f"the {stream.stream} of job {stream.job_id} as {stream.client} got them: {problem}"
                violations.append(violation(NAME, what, at_s=stream.at_s, job_id=stream.job_id))
    return violations


def _events(stream: Streamed) -> list[Violation]:
    last = -1
    seen: set[str] = set()
    for item in stream.items:
        index = int(item.partition(":")[0])
        problem = f"came again: {item}" if item in seen else ""
        if index < last:
            problem = f"went back from index {last} to {index}: {item}"
        if problem:
            what = f"an event of job {stream.job_id} as {stream.client} got it {problem}"
            return [violation(NAME, what, at_s=stream.at_s, job_id=stream.job_id)]
        last = index
        seen.add(item)
    return []


def _compared(stream: Streamed, reference: Streamed, *, forgetful: bool, to_the_end: bool) -> str:
    """Describe the first difference between a stream and its reference, or return an empty string."""
    expected, received = _by_source(reference), _by_source(stream)
    for writer, items in received.items():
        expected_items = expected.get(writer, [])
        where = f"rank {writer[1]} of generation {writer[0]}"
        for number, (item, right) in enumerate(zip(items, expected_items, strict=False)):
            if item != right:
                return f"item {number} of {where} is {item}, not {right}: {_kind(item, number, expected_items)}"
        if len(items) > len(expected_items) and not forgetful:
            return f"{where}: {len(items) - len(expected_items)} items that are not there any more, first {items[len(expected_items)]}"
    if to_the_end:
        for writer, expected_items in expected.items():
            missing = len(expected_items) - len(received.get(writer, []))
            if missing > 0:
                return f"{missing} items of rank {writer[1]} of generation {writer[0]} never came"
    return ""


def _kind(item: str, number: int, expected_items: list[str]) -> str:
    if item in expected_items[:number]:
        return "it came again"
    return "some were left out" if item in expected_items[number:] else "it is not in the history"


def _by_source(stream: Streamed) -> dict[tuple[str, str], list[str]]:
    items: dict[tuple[str, str], list[str]] = defaultdict(list)
    for item in stream.items:
        items[source(stream.stream, item)].append(item)
    return items
