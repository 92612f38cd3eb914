"""The sizes of ``bench hosts``."""

from __future__ import annotations

from msgspec import Struct


class Scale(Struct, frozen=True, kw_only=True):
    voters: int
    hosts: tuple[int, ...]
    """The sizes of the idle clusters. The large job runs in a cluster of the last size."""
    queued_jobs: int
    rounds: int
    """The number of measurement windows on an idle cluster."""
    window_s: float
    ranks: int
    running_jobs: int
    """The number of running jobs, each on its own host."""
    finished_jobs: int
    submits: int
    submit_rounds: int
    writing_hosts: tuple[int, ...]
    """The numbers of hosts that each record the history of one job."""
    stored_jobs: int
    """The number of jobs on the node that restarts."""
    real_nodes: int
    quick: bool = False


FULL = Scale(
    voters=3,
    hosts=(10, 100, 1000),
    queued_jobs=20_000,
    rounds=2,
    window_s=10.0,
    ranks=1024,
    running_jobs=500,
    finished_jobs=100_000,
    submits=2_000,
    submit_rounds=7,
    writing_hosts=(50, 500),
    stored_jobs=20_000,
    real_nodes=64,
)
QUICK = Scale(
    voters=3,
    hosts=(40,),
    queued_jobs=1_000,
    rounds=1,
    window_s=2.0,
    ranks=256,
    running_jobs=40,
    finished_jobs=1_000,
    submits=300,
    submit_rounds=1,
    writing_hosts=(20,),
    stored_jobs=400,
    real_nodes=20,
    quick=True,
)
