"""Checkpoints as the step loop sees them: take one now, or come back from one."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
import torch
from torch import Tensor

from distroml.common.backoff import Backoff
from distroml.common.host.capacity import capacity, meminfo
from distroml.common.host.memory import own_memory
from distroml.common.host.usage import memory_in_use
from distroml.errors import DistroMLError, StoreError
from distroml.model import Checkpoint
from distroml.model.jobs.saved import STORE_WAIT_S
from distroml.model.reports import DataCursor, ShardFact
from distroml.runtime.checkpoint.assembly import Base
from distroml.runtime.checkpoint.format.manifest import (
    MODEL_PREFIX,
    VALUES_PREFIX,
    Manifest,
    base_for,
    partition,
)
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.checkpoint.format.shard_file import TensorBytes, TensorRecord, size_of
from distroml.runtime.checkpoint.format.whole_tensors import WholeTensor
from distroml.runtime.checkpoint.host_memory import allocate
from distroml.runtime.checkpoint.reader import read_into, read_manifest, read_tensor
from distroml.runtime.checkpoint.writer import ShardIdentity, ShardWriter
from distroml.runtime.control.messages import Join, ShardAbandoned, ShardDurable, WorkerPlan
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.link import ControlLink
from distroml.runtime.storage.stores.interface import CheckpointStore
from distroml.runtime.storage.stores.opening import LOCAL
from distroml.runtime.training.checkpointing.stored_pieces import stored_pieces
from distroml.runtime.training.state.initialization.spilled import (
    IN_MEMORY_BYTES,
    spilled,
    split_at,
)
from distroml.runtime.training.state.modules.module_names import fitted
from distroml.runtime.training.state.serialization import from_store, to_store
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.state.values.pinned import PinnedMemory, by_memory, copies_to_write
from distroml.runtime.training.state.values.tensor_bytes import (
    as_tensor,
    buffer_bytes,
    dtype_of,
    tensor_view,
)

MAX_SHOWN = 5
"""Differing tensors that an error names."""
FINAL_RETRY = Backoff(first_s=1.0, limit_s=10.0)
FINAL_WAIT_S = STORE_WAIT_S + 600.0
"""How long a rank retries its final shard. The coordinator ends the job before that, with a reason."""
COMMIT_WAIT_S, COMMIT_POLL_S = 30.0, 0.01
BUFFER_SHARE = 1 / 6
"""Of a worker's memory: so much the copy for a checkpoint may add. The rest of it waits on the local disk."""
SPARE_SHARE = 1 / 8
"""Of the free memory: if the copies of all ranks need no more, a state that is not sharded stays off the disk, which is slower."""


class Checkpointer:
    """Saves this rank's share of the state in the background.

    ``blob`` is what all ranks have, and is divided among them by bytes. ``pieces`` are those that this rank owns; only their
    tensors are saved.

    It lives as long as the process, as its memory does; ``join`` gives it its rank in each generation.

    Args:
        constants: further values for each checkpoint, which are no part of the state.
    """

    def __init__(
        self,
        plan: WorkerPlan,
        store: CheckpointStore,
        link: ControlLink,
        committed: Callable[[], Checkpoint | None],
        constants: Mapping[str, str] | None = None,
    ) -> None:
        self._constants = dict(constants or {})
        saving = plan.spec.checkpointing
        self._plan, self._store, self._link = plan, store, link
        self._known = committed
        self._writer = ShardWriter(
            store,
            self._durable,
            self._abandoned,
            codec="zstd" if saving.compression == "zstd" else "none",
            base=self._base if saving.delta else None,
            scattered=plan.store_for(saving.store) == LOCAL,
        )
        self._pinned = PinnedMemory("checkpoints")
        self._identity: ShardIdentity | None = None
        self._newest: int | None = None
        self._committed: int | None = None
        self._told_late = False
        """Whether the slowness of the latest shard has been reported."""
        self._begun_step = self._save_request = 0
        """The step and save request of the latest shard."""
        self.shard_bytes = 0
        """The size of the latest shard that was written."""
        self.is_audited = False
        """For ``ShardFact.audited``; the step loop knows."""
        self._room_bytes: int | None = None
        """What the buffer may take; found out once it is needed."""

    def join(self, join: Join) -> None:
        """Save for this rank of this generation from now on; a save in progress is finished as it was begun."""
        spec = self._plan.spec
        if self._identity is not None and self._identity.world_size != join.world_size:
            # Its share and its memory are others now. Pinned blocks stay in use: torch would keep them anyway.
            self._writer.drop_buffer()
            self._room_bytes = None
        self._identity = ShardIdentity(
            job_id=self._plan.job_id,
            run_id=self._plan.run_id,
            generation=join.generation,
            rank=join.rank,
            world_size=join.world_size,
            strategy=spec.distributed.strategy,
            backend=spec.backend,
        )
        own = join.checkpoint
        if own is not None and not self._is_own(own):
            own = None  # another job's: this run has yet to save that step
        self._newest = self._committed = own.step if own else None

    @property
    def busy(self) -> bool:
        """Whether a shard is being written."""
        return self._writer.busy

    def make_room(self, blob: StateBlob, pieces: Sequence[StateBlob] = ()) -> None:
        """Preallocate the buffer for this rank's share before the first checkpoint is due.

        Raises:
            DistroMLError: something in the state cannot be saved: better known now than then.
        """
        me = self._identity
        assert me is not None
        to_store(blob)
        in_memory, _ = self._split(me, _shard_of(me, blob, pieces).tensors, is_sharded=bool(pieces))
        on_host, apart = by_memory(in_memory)
        self._writer.make_room(buffer_bytes(on_host))
        self._pinned.make_room([*apart.values()])

    def _split(
        self, me: ShardIdentity, tensors: dict[str, Tensor], *, is_sharded: bool
    ) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Those that are copied into the buffer, and those that do not fit."""
        size_bytes = buffer_bytes(tensors)
        if size_bytes <= IN_MEMORY_BYTES:
            return tensors, {}
        if self._room_bytes is None:
            self._room_bytes = max(IN_MEMORY_BYTES, int(BUFFER_SHARE * own_memory.private_bytes()))
        may_grow = size_bytes > self._room_bytes and not is_sharded
        if may_grow and size_bytes * me.world_size <= SPARE_SHARE * _free_bytes():
            self._room_bytes = size_bytes
        return split_at(tensors, self._room_bytes)

    def save(
        self,
        blob: StateBlob,
        step: int,
        cursor: DataCursor,
        save_request: int = 0,
        pieces: Sequence[StateBlob] = (),
        is_finite: Callable[[TensorBytes], bool] | None = None,
    ) -> None:
        """Copy this rank's share and write it in the background.

        ``save_request`` is the newest request for a checkpoint that the ranks have agreed on.

        While an earlier shard is in flight the new checkpoint is abandoned, with a note to the agent.
        """
        me = self._identity
        assert me is not None
        if step == self._newest:
            return
        if self._writer.busy:
            self._give_up(me, step)
            return
        self._newest = self._begun_step = step
        self._told_late, self._save_request = False, save_request
        shard = _shard_of(me, blob, pieces)
        in_memory, others = self._split(me, shard.tensors, is_sharded=bool(pieces))
        on_disk = spilled(others)
        buffered = copies_to_write(in_memory, self._writer.buffer, self._pinned)
        by_name = {one.name: one for one in (*buffered, *on_disk.tensors)}
        copies = [by_name[name] for name in shard.tensors]
        values = _frozen(blob) | self._constants if me.rank == 0 else None
        regions = shard.regions if pieces else None
        self._writer.write(me, step, cursor, copies, values, regions, is_finite, on_disk.page_out)

    def leave_out(self, step: int) -> None:
        """Report that this step is not saved because this rank is still writing; once per slow
        shard."""
        me = self._identity
        assert me is not None
        if not self._told_late:
            self._told_late = True
            self._give_up(me, step)

    def _give_up(self, me: ShardIdentity, step: int) -> None:
        busy = f"rank {me.rank}: the checkpoint of step {self._begun_step} is still being written"
        self._abandoned(me, step, busy)

    def save_last(
        self,
        blob: StateBlob,
        step: int,
        cursor: DataCursor,
        save_request: int = 0,
        pieces: Sequence[StateBlob] = (),
        is_finite: Callable[[TensorBytes], bool] | None = None,
        retry_check: Callable[[], None] | None = None,
    ) -> int | None:
        """Save like ``save`` and wait. Returns the step if this rank's shard of it is durable, else None.

        Args:
            retry_check: if given, a store that fails is tried again, until this raises or ``FINAL_WAIT_S`` are over.
        """
        ends_s = time.monotonic() + FINAL_WAIT_S
        self._writer.wait()
        for failures in itertools.count(1):
            self.save(blob, step, cursor, save_request, pieces, is_finite)
            self._writer.wait()
            if self.is_durable(step):
                return step
            problem = self._writer.store_problem
            if retry_check is None or not problem or time.monotonic() >= ends_s:
                break
            if failures == 1:
                say(f"the final checkpoint waits for its store: {problem}")
            retry_at_s, self._newest = time.monotonic() + FINAL_RETRY.pause_s(failures), None
            while time.monotonic() < retry_at_s:
                retry_check()
                time.sleep(COMMIT_POLL_S)
        return None

    def is_durable(self, step: int) -> bool:
        """Return whether this rank's shard of ``step``, the latest that it has saved, is in the store."""
        assert self._identity is not None
        return self._writer.durable == (self._identity.generation, step) or step == self._committed

    def is_committed(self, step: int) -> bool:
        """Return whether the log has this job's checkpoint of ``step``, or a later one."""
        known = self._known()
        return known is not None and self._is_own(known) and known.step >= step

    def _is_own(self, checkpoint: Checkpoint) -> bool:
        return checkpoint.directory.startswith(f"{self._plan.job_id}/")

    def wait_for_commit(self, step: int, check: Callable[[], None]) -> None:
        """Until the log has the checkpoint of ``step``, ``check`` raises, or ``COMMIT_WAIT_S`` are over."""
        deadline_s = time.monotonic() + COMMIT_WAIT_S
        while not self.is_committed(step) and time.monotonic() < deadline_s:
            check()
            time.sleep(COMMIT_POLL_S)

    def _base(self, me: ShardIdentity, step: int) -> Base:
        """What a shard may refer to: the tensors of the newest checkpoint known to be committed."""
        checkpoint = self._known()
        if checkpoint is None:
            return {}
        try:
            if self._plan.store_for(checkpoint.store) == LOCAL:
                self._link.supply.need(checkpoint, manifest_only=True)
            return base_for(
                me.job_id, me.run_id, step, checkpoint, read_manifest(self._store, checkpoint)
            )
        except StoreError as error:
            say(f"checkpoint of step {step} refers to no earlier one: {error}")
            return {}

    def _durable(self, identity: ShardIdentity, shard: ShardFact) -> None:
        self.shard_bytes = shard.size_bytes
        # The next shard is begun only when this one's writer has ended, so the request is still that of this one.
        durable = msgspec.structs.replace(
            shard, save_request=self._save_request, audited=self.is_audited
        )
        self._link.send(ShardDurable(generation=identity.generation, shard=durable))

    def _abandoned(self, identity: ShardIdentity, step: int, reason: str) -> None:
        self._link.send(ShardAbandoned(generation=identity.generation, step=step, reason=reason))


def _free_bytes() -> int:
    """Of the host, or below this process's limit if that leaves less; 0 where the system does not report it."""
    allowed = capacity()
    return min(allowed.memory_bytes - memory_in_use(allowed), meminfo().get("MemAvailable", 0))


def share_of(blob: StateBlob, rank: int, world_size: int) -> dict[str, Tensor]:
    """The tensors that ``rank`` saves of those that all ranks have, in the order of its file.

    Tensors that are inside of values are rank 0's, as the values are: other ranks may have others.
    """
    inside = [name for name in blob.tensors if name.startswith(VALUES_PREFIX)]
    sizes = {name: tensor.nbytes for name, tensor in blob.tensors.items()}
    for name in inside:
        del sizes[name]
    share = partition(sizes, world_size)[rank] + inside * (rank == 0)
    return _in_file_order({name: blob.tensors[name] for name in share})


def _shard_of(me: ShardIdentity, common: StateBlob, pieces: Sequence[StateBlob]) -> StateBlob:
    share = StateBlob(share_of(common, me.rank, me.world_size), {})
    if not pieces:
        return share
    stored = stored_pieces([share, *pieces])
    return StateBlob(_in_file_order(stored.tensors), {}, stored.regions)


def _in_file_order(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Those with the largest elements first: so each is aligned in its file."""
    return dict(sorted(tensors.items(), key=lambda item: (-item[1].element_size(), item[0])))


def _frozen(blob: StateBlob) -> dict[str, Any]:
    """A copy of the blob's values, which training keeps changing."""
    values: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(to_store(blob)))
    return values


def read_checkpoint(store: CheckpointStore, checkpoint: Checkpoint) -> tuple[Manifest, StateBlob]:
    """The manifest and the whole verified state of a committed checkpoint.

    Raises:
        CorruptCheckpoint: bytes are missing or differ from what was committed.
        StoreError: the store cannot be read.
    """
    manifest = read_manifest(store, checkpoint)
    return manifest, read_regions(store, checkpoint, manifest, lambda _, shape: Region.whole(shape))


def read_regions(
    store: CheckpointStore,
    checkpoint: Checkpoint,
    manifest: Manifest,
    region_of: Callable[[str, tuple[int, ...]], Region | None],
) -> StateBlob:
    """Some regions of a checkpoint and all its values, however it was cut when it was saved.

    At most one stored tensor is in memory beside them. Whole tensors are not listed in the blob's ``regions``.

    Args:
        region_of: what is wanted of the tensor of this name and shape; None: nothing.

    Raises:
        CorruptCheckpoint, StoreError: as ``read_checkpoint``.
        DistroMLError: a region is not of the tensor that the checkpoint has.
    """
    blob = StateBlob({}, from_store(manifest.values))
    direct: dict[str, memoryview] = {}
    copied: list[tuple[Tensor, TensorRecord, Region]] = []
    for whole in manifest.whole_tensors():
        if (wanted := region_of(whole.name, whole.shape)) is None:
            continue
        tensor = blob.tensors[whole.name] = _allocate(whole, wanted)
        if not wanted.is_whole:
            blob.regions[whole.name] = wanted
        for record, stored in whole.parts:
            shared = stored.intersection(wanted)
            if not shared.numel:
                continue
            target = tensor[shared.within(wanted).index]
            if shared == stored and target.is_contiguous():
                direct[record.name] = tensor_view(target)
            else:
                copied.append((target, record, shared.within(stored)))
    read_into(store, checkpoint, manifest, direct)
    for target, record, source in copied:
        target.copy_(as_tensor(read_tensor(store, checkpoint, record))[source.index])
    return blob


def _allocate(whole: WholeTensor, region: Region) -> Tensor:
    if region.shape != whole.shape or not region.is_inside:
        raise DistroMLError(
            f"'{whole.name}' has shape {list(whole.shape)} in the checkpoint, and this job needs {region}."
        )
    memory = allocate(size_of(whole.dtype, region.sizes))
    return as_tensor(TensorBytes(whole.name, whole.dtype, region.sizes, memory))


def shapes_of(manifest: Manifest) -> dict[str, Tensor]:
    """All tensors of a checkpoint, whole, on the device ``meta``: shapes and types without bytes."""
    return {
        whole.name: torch.empty(whole.shape, dtype=dtype_of(whole.dtype), device="meta")
        for whole in manifest.whole_tensors()
    }


def model_of(blob: StateBlob) -> dict[str, Tensor]:
    """The tensors of the model, without those of the optimizer."""
    return {name: t for name, t in blob.tensors.items() if name.startswith(MODEL_PREFIX)}


def check_same_model(
    theirs: Mapping[str, Tensor], own: Mapping[str, Tensor], checkpoint: Checkpoint, hint: str = ""
) -> None:
    """Check that the tensors of another job's checkpoint fit this job's model.

    Args:
        hint: a sentence about the likely cause.

    Raises:
        DistroMLError: names the first tensors that are missing, too many, or of another shape or type.
    """
    bare = {name.removeprefix(MODEL_PREFIX): tensor for name, tensor in theirs.items()}
    known = {name.removeprefix(MODEL_PREFIX) for name in own}
    theirs = {MODEL_PREFIX + name: tensor for name, tensor in fitted(bare, known).items()}
    differences = [f"{name} is only in the checkpoint" for name in sorted(set(theirs) - set(own))]
    differences += [
        f"{name} is only in this job's model" for name in sorted(set(own) - set(theirs))
    ]
    for name in sorted(set(own) & set(theirs)):
        a, b = theirs[name], own[name]
        if (a.shape, a.dtype) != (b.shape, b.dtype):
            differences.append(f"{name} is {_kind(a)} in the checkpoint and {_kind(b)} here")
    if differences:
        more = f"; and {len(differences) - MAX_SHOWN} more" if len(differences) > MAX_SHOWN else ""
        raise DistroMLError(
            f"init_from: {checkpoint.directory} does not fit this job's model: "
            f"{'; '.join(differences[:MAX_SHOWN])}{more}. {hint}".rstrip()
        )


def _kind(tensor: Tensor) -> str:
    return f"{str(tensor.dtype).removeprefix('torch.')}{list(tensor.shape)}"
