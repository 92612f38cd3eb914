"""Three users of H100s, and what a counted recovery would cost each. Pure.

**Every time, size and rate in this file is an assumption.** None was measured on a GPU.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct
from msgspec.structs import replace

from bench.gpus.counts import Counts, Fault

GPUS_PER_HOST = 8
ENDING_S, IMPORTS_S, CONTEXT_S = 5.0, 15.0, 3.0
COPY_GB_S, DIGEST_GB_S, LINK_GB_S = 25.0, 4.0, 25 / 8
"""The rates at which a snapshot is copied to a GPU, checked by one core, and sent between hosts."""
RETRIES_S = 30.0
"""How long NCCL tries to reach a silent host before it reports an error."""
SAVE_EVERY_S = 600.0
"""The interval of the checkpoints under torchrun."""
HOSTS_PER_SPARE = 8
"""The most hosts for which a spare rehearses."""


class User(Struct, frozen=True, kw_only=True):
    """A training run, and the script of ``programs`` that recovers in the same way."""

    name: str
    program: str
    gpus: int
    rank_gb: float
    """The state that one rank loads."""
    host_gb: float
    """The state that a new host needs."""
    connect_s: float
    """NCCL's connection of all ranks."""
    setup_s: float
    first_step_s: float
    checkpoint_load_s: float
    snapshot_every_s: float
    timeout_s: float = 600.0
    """The script's timeout for collectives."""

    @property
    def hosts(self) -> int:
        return self.gpus // GPUS_PER_HOST

    @property
    def faults(self) -> list[Fault]:
        """The faults that the run can survive. One on a single host ends with that host."""
        return [fault for fault in Fault if self.hosts > 1 or fault is not Fault.HOST]


USERS = {
    "trainer": User(
        name="8B in Trainer on 8 GPUs",
        program="trainer",
        gpus=8,
        rank_gb=12,
        host_gb=96,
        connect_s=5,
        setup_s=45,
        first_step_s=5,
        checkpoint_load_s=30,
        snapshot_every_s=25,
    ),
    "ddp": User(
        name="ResNet-50 with DDP on 32 GPUs",
        program="loop",
        gpus=32,
        rank_gb=0.3,
        host_gb=0.3,
        connect_s=10,
        setup_s=25,
        first_step_s=30,
        checkpoint_load_s=2,
        snapshot_every_s=10,
    ),
    "torchtitan": User(
        name="70B in torchtitan on 512 GPUs",
        program="trainer",
        gpus=512,
        rank_gb=2.2,
        host_gb=17.7,
        connect_s=30,
        setup_s=20,
        first_step_s=40,
        checkpoint_load_s=60,
        snapshot_every_s=45,
        timeout_s=100,
    ),
}


def restart_s(
    user: User, fault: Fault, counted: Mapping[Fault, Counts], *, has_snapshots: bool
) -> float:
    """Return the calculated time from a fault until training goes on, without the steps that are repeated.

    Ranks work at the same time and the slowest decides, so a part costs the same for one rank as for all.
    """
    counts = counted[fault]
    if fault is Fault.HANG:
        # The timeout raises the error that a failed link raises at once.
        timed_out_s = user.timeout_s + counted[Fault.LINK].waited_s
        if counts.is_cut_short or counts.waited_s > timed_out_s:
            counts = replace(counted[Fault.LINK], waited_s=timed_out_s)
    if counts.replaced and user.hosts > HOSTS_PER_SPARE:
        # The counted spare had two hosts to rehearse for. Here it has most likely chosen others.
        counts = replace(counts, contexts=1, setups=1, first_steps=1)
    load_s = user.checkpoint_load_s
    if has_snapshots:
        has_new_host = counts.replaced > counts.ended
        load_s = user.rank_gb / COPY_GB_S + user.rank_gb / DIGEST_GB_S
        load_s += has_new_host * user.host_gb / LINK_GB_S
    parts = (
        (counts.ended, ENDING_S),
        (counts.started, IMPORTS_S),
        (counts.contexts, CONTEXT_S),
        (counts.connections, user.connect_s),
        (counts.setups, user.setup_s),
        (counts.first_steps, user.first_step_s),
    )
    return counts.waited_s + sum(part_s for ranks, part_s in parts if ranks) + load_s


def repeated_s(user: User, *, has_snapshots: bool) -> float:
    """Return the mean of the work that a fault destroys, which is half an interval."""
    return (user.snapshot_every_s if has_snapshots else SAVE_EVERY_S) / 2
