"""Whether the ranks of a host that has received SIGTERM train on, because spares are rehearsing as them. Pure."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from distroml.client.types import ClusterWorker


def are_awaited(workers: Sequence[ClusterWorker], own: str, staying: Collection[str]) -> bool:
    """Return whether enough spares on ``staying`` can rehearse, and are not yet warm for the ranks of node ``own``."""
    if any(worker["current"] and worker["phase"] != "TRAINING" for worker in workers):
        return False  # a recovery would wait for this host
    ranks = {worker["rank"] for worker in workers if worker["current"] and worker["node"] == own}
    others = [worker for worker in workers if worker["node"] in staying and worker["node"] != own]
    spares = [spare for worker in others if (spare := worker["spare"])]
    warm = {spare["rank"] for spare in spares if spare["readiness"] == "warm"}
    has_refused = {spare["rank"] for spare in spares if spare["readiness"] == "cold"} - warm
    able = sum(spare["readiness"] != "cold" for spare in spares)
    has_survivors = any(worker["current"] for worker in others)
    return has_survivors and able >= len(ranks) and bool(ranks - warm) and not ranks & has_refused
