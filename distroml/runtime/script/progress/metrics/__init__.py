"""Metrics of a script that knows nothing of DistroML: read from the lines that it prints and from its TensorBoard files.

``line_forms`` and ``event_format`` decode and are pure; ``lines`` and ``tensorboard`` follow files, do a bounded amount of work in
each call, and never raise. Counting steps and sending metrics to the agent do not belong here.
"""

from __future__ import annotations

from typing import NamedTuple

MAX_STEP = 2**53
"""A larger number is not taken for a step: readers of JSON would round it."""


class Reading(NamedTuple):
    """Values that a script reported together."""

    step: int | None
    """As the script counts; None where it does not say."""
    values: dict[str, float]
