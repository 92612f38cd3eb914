"""Pure assessment of whether a script's state can be written between a notice and the end of its host."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final

from msgspec import Meta, Struct

from distroml.common.text.sizes import size
from distroml.model.layout.script_facts import Writing
from distroml.spec import JobSpec
from distroml.spec.store_urls import LOCAL

NOTICE_S: Final = 25.0
"""The time that a node gives its ranks after SIGTERM by default. Clouds give at least as much."""
BYTES_PER_S: Final = 100e6
"""The rate that is assumed for writing a node's part and copying it to another node or a shared store."""
OVERHEAD_S: Final = 2.0


class StateWrite(Struct, frozen=True, kw_only=True):
    """Whether a script's state can be written within the grace period of a signal or a termination notice."""

    fits: bool
    is_estimate: Annotated[
        bool, Meta(description="whether the time follows from the size, and not from a write")
    ]
    reason: Annotated[str, Meta(description="human-readable size, time and grace period")]


def state_write_of(spec: JobSpec, nodes: Sequence[Writing]) -> StateWrite | None:
    """Assess the costs that a job's nodes report, or return None if there are none."""
    if not nodes:
        return None
    slowest = max(nodes, key=lambda node: node.took_s or 0.0)
    if slowest.took_s is not None and slowest.grace_s is not None:
        reason = measured(slowest.size_bytes, slowest.took_s, slowest.grace_s)
        return StateWrite(fits=slowest.took_s <= slowest.grace_s, is_estimate=False, reason=reason)
    sizes = [node.size_bytes for node in nodes]
    # Without a shared store, all nodes send their copies to the same one.
    size_bytes = sum(sizes) if spec.checkpointing.store == LOCAL else max(sizes)
    seconds = OVERHEAD_S + size_bytes / BYTES_PER_S
    reason = f"{size(size_bytes)} would take about {seconds:.0f} s (an estimate), which "
    if seconds <= NOTICE_S:
        return StateWrite(fits=True, is_estimate=True, reason=f"{reason}fits into a notice of {NOTICE_S:g} s")  # fmt: skip
    reason += f"does not fit into a notice of {NOTICE_S:g} s"
    if len(nodes) > 1:
        reason += "; after a notice for only one node, the others keep the state in memory"
    return StateWrite(fits=False, is_estimate=True, reason=reason)


def measured(size_bytes: int, took_s: float, grace_s: float) -> str:
    """Say how long a write has taken, and whether that fits into the grace period."""
    verb = "fits" if took_s <= grace_s else "does not fit"
    return f"{size(size_bytes)} took {took_s:.1f} s, which {verb} into the grace period of {grace_s:g} s"
