"""Gives all ranks of an elastic script the same memory snapshot at the start of a generation."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, NoReturn

import torch

from distroml.errors import DistroMLError
from distroml.model.layout.recovery_plan import FromCheckpoint, FromPeers, Lost, RecoveryPlan
from distroml.runtime.script.inside.elastic.peers import compare
from distroml.runtime.script.inside.elastic.recovery.state import State
from distroml.runtime.script.inside.elastic.recovery.status import ScriptStatus, check_agreement
from distroml.runtime.script.inside.elastic.state import snapshot as files
from distroml.runtime.script.inside.elastic.state.snapshot import Snapshot
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.recovery.device_transfer import Delivery
from distroml.runtime.training.recovery.resume.executor import RecoveryExecutor
from distroml.runtime.training.recovery.state_transfer import Transfer, pack, worth_striping
from distroml.runtime.training.recovery.striped_transfer import choose_senders
from distroml.spec import JobSpec

SCRATCH, SAVED = "scratch", "its saved state"


class StateLost(Exception):
    """The run must start over, but this process no longer has its initial state."""


class RecoveryContext(NamedTuple):
    """The settings that a rank needs for the recovery at the start of a generation."""

    total_steps: int
    spec: JobSpec
    """The specification that holds the strategy and compression settings."""
    nodes: Sequence[str]
    """The node of each rank."""
    handover_path: Path | None
    """The file in which this worker's previous process may have left its memory snapshot."""
    delivery: Delivery


class Resumed(NamedTuple):
    """The outcome of a recovery, which is the same on all ranks."""

    step: int
    origin: str
    """The origin of the state, as shown to users."""


class SnapshotRecovery(RecoveryExecutor):
    """One rank's part in recovering the replicated state of an elastic script.

    Args:
        file: the newest state file that this rank can offer.
        generation: the last generation in which this process completed a recovery, or 0.
    """

    _is_sharded = False

    def __init__(
        self,
        group: RankGroup,
        state: State,
        meeting: RecoveryContext,
        file: Path | None,
        generation: int,
    ) -> None:
        self._group, self._state, self._meeting = group, state, meeting
        self._file, self._generation = file, generation
        self._snapshot: Snapshot | None = None

    def gather_statuses(self, memory_step: int | None = None) -> list[ScriptStatus]:
        """Exchange statuses with all ranks, and return them in rank order.

        Raises:
            CollectiveBroken: a rank has failed.
            DistroMLError: the ranks are configured differently, or the state file is unreadable.
        """
        spec, sharded = self._meeting.spec, self._is_sharded
        encoded = ScriptStatus(
            total_steps=self._meeting.total_steps,
            options=hashlib.sha256(repr((spec.distributed, spec.compression)).encode()).digest(),
            registered=self._state.layout,
            generation=self._generation,
            memory_step=memory_step,
            saved_step=files.step_in(self._file) if self._file else None,
        ).encode(sharded=sharded)
        rows = self._group.all_gather(torch.frombuffer(bytearray(encoded), dtype=torch.uint8))
        statuses = [ScriptStatus.decode(bytes(row.numpy()), sharded=sharded) for row in rows]
        check_agreement(statuses)
        return statuses

    def recover(self, plan: RecoveryPlan, local: Snapshot | None) -> tuple[Snapshot, Resumed]:
        """Execute ``plan``, and return the memory snapshot to resume from and the outcome.

        Args:
            local: the snapshot that this rank contributes if the state comes from peers.
        """
        self._snapshot = local
        origin = self.execute(plan)
        assert self._snapshot is not None
        return self._snapshot, Resumed(self._snapshot.step, origin)

    def _from_peers(self, plan: FromPeers) -> str:
        self._snapshot = self._share(self._snapshot, plan.source, plan.behind)
        return f"rank {plan.source}"

    def _from_checkpoint(self, plan: FromCheckpoint) -> str:
        reader = plan.saved.reader
        assert reader is not None
        if self._group.rank == reader:
            assert self._file is not None
            self._snapshot = read_matching_snapshot(self._file, self._state)
        self._distribute(reader)
        return SAVED

    def _from_scratch(self) -> str:
        group, state = self._group, self._state
        per_rank = compare(group, "the start", state.own())
        self._snapshot = Snapshot(0, state.shared(None), per_rank, group.world_size)
        self._distribute(0)
        return SCRATCH

    def _abandon(self, plan: Lost) -> NoReturn:
        broken = self._group.break_off("recovery", plan.reason)
        raise StateLost(str(broken)) if plan.needs_new_processes and self._generation else broken

    def _distribute(self, source: int) -> None:
        """Send the complete memory snapshot that only ``source`` has to all other ranks."""
        others = [rank for rank in range(self._group.world_size) if rank != source]
        self._snapshot = self._share(self._snapshot, source, others)

    def _share(self, local: Snapshot | None, source: int, behind: list[int]) -> Snapshot:
        """Send the memory snapshot of rank ``source`` to the outdated ranks in ``behind``, and return this rank's.

        Other ranks that are up to date may each send a share of the large tensors.
        """
        group, delivery = self._group, self._meeting.delivery
        senders = []
        if behind:
            holders = [rank for rank in range(group.world_size) if rank not in behind]
            senders = choose_senders(holders, behind[0], self._meeting.nodes)
        transfer = Transfer(group, source, behind, delivery, senders=senders)
        if group.rank in behind:
            arrived = transfer.receive()
            return Snapshot.of_blob(arrived.blob, arrived.step)
        assert local is not None
        if behind and group.rank == source:
            striped = worth_striping(local.shared, delivery.target, ("",)) if senders else []
            blob, device = local.as_blob(), delivery.device
            transfer.send(pack(blob, local.step, device=device, is_on_host=True, striped=striped))
        elif behind:
            transfer.attend(local.as_blob)
        return local


def read_matching_snapshot(path: Path, state: State) -> Snapshot:
    """Read a state file, and check that it matches the registered objects.

    Raises:
        DistroMLError: the file is damaged, or was saved by a different script.
    """
    snapshot = files.read(path)
    if not state.fits(snapshot):
        raise DistroMLError(
            f"{path} was saved with another model or other registered objects. Remove the file to start over, or name "
            "another one (save_to)."
        )
    return snapshot
