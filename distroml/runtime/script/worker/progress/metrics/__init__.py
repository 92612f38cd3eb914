"""Metrics of a script that knows nothing of DistroML: read from the lines that it prints and from its TensorBoard files.

``line_forms`` and ``event_format`` decode and are pure; ``lines`` and ``tensorboard`` follow files, do a bounded amount of work in
each call, and never raise. Counting steps and sending metrics to the agent do not belong here.
"""

from __future__ import annotations

from typing import NamedTuple

MAX_STEP = 2**53
"""The largest number accepted as a step. JSON readers would round larger ones."""


class Reading(NamedTuple):
    """Values that a script reported together."""

    step: int | None
    """The step that the script reported, or None if it named none."""
    values: dict[str, float]
