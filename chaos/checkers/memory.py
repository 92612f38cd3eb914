"""Guarantee: an agent's memory and number of open files are bounded.

No sample may exceed the limits. If a process ran long enough after its warm-up, the growth from the second to the last
quarter of its samples is limited too. The check compares medians, because single samples vary with the load.
"""

from __future__ import annotations

from collections import defaultdict
from statistics import median

from chaos.checkers.facts import History, Limits, of, violation
from chaos.records import MemorySeen, Violation

NAME = "memory"
LEAST_SAMPLES = 40
LEAST_SPAN_S = 300.0
"""The shortest observation from which growth per hour can be estimated."""


def check(history: History, limits: Limits) -> list[Violation]:
    """Find agents whose resource use exceeded a limit or kept growing."""
    lives: dict[tuple[str, int], list[MemorySeen]] = defaultdict(list)
    for sample in of(history, MemorySeen):
        lives[sample.node, sample.pid].append(sample)
    violations = []
    for samples in lives.values():
        violations += _most(samples, limits)
        violations += _growth(samples, limits)
    return violations


def _most(samples: list[MemorySeen], limits: Limits) -> list[Violation]:
    violations = []
    largest = max(samples, key=lambda sample: sample.rss_bytes)
    if largest.rss_bytes > limits.rss_bytes:
        what = f"the agent of node {largest.node} used {_mib(largest.rss_bytes)}; the limit is {_mib(limits.rss_bytes)}"
        violations.append(violation(NAME, what, [largest]))
    most = max(samples, key=lambda sample: sample.files)
    if most.files > limits.files:
        what = f"the agent of node {most.node} had {most.files} files open; the limit is {limits.files}"
        violations.append(violation(NAME, what, [most]))
    return violations


def _growth(samples: list[MemorySeen], limits: Limits) -> list[Violation]:
    warm = [sample for sample in samples if sample.at_s - samples[0].at_s >= limits.warm_up_s]
    if len(warm) < LEAST_SAMPLES or warm[-1].at_s - warm[0].at_s < LEAST_SPAN_S:
        return []
    quarter = len(warm) // 4
    early, late = warm[quarter : 2 * quarter], warm[-quarter:]
    span_h = (late[quarter // 2].at_s - early[quarter // 2].at_s) / 3600
    grew_bytes = median(sample.rss_bytes for sample in late) - median(
        sample.rss_bytes for sample in early
    )
    violations = []
    if grew_bytes > limits.rss_growth_bytes_per_hour * max(span_h, 0.25):
        what = (
            f"the agent of node {late[0].node} (pid {late[0].pid}) grew by {_mib(grew_bytes)} within {60 * span_h:.0f} "
            "minutes, warm-up apart"
        )
        violations.append(violation(NAME, what, [early[0], late[-1]]))
    more = median(sample.files for sample in late) - median(sample.files for sample in early)
    if more > limits.files_growth:
        what = f"the agent of node {late[0].node} (pid {late[0].pid}) has {more:g} more files open than before"
        violations.append(violation(NAME, what, [early[0], late[-1]]))
    return violations


def _mib(size_bytes: float) -> str:
    return f"{size_bytes / 1024**2:.0f} MiB"
