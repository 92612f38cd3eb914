"""Saves a worker's share of each checkpoint in the background, and reads checkpoints back."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
import torch
from torch import Tensor

from distroml.common.backoff import Backoff
from distroml.common.decoders import decode_json
from distroml.common.host.capacity import capacity, meminfo
from distroml.common.host.memory import own_memory
from distroml.common.host.usage import memory_in_use
from distroml.errors import DistroMLError, StoreError
from distroml.model import Checkpoint
from distroml.model.jobs.saved import STORE_WAIT_S, is_periodic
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
"""The maximum number of mismatched tensors that an error lists."""
FINAL_RETRY = Backoff(first_s=1.0, limit_s=10.0)
FINAL_WAIT_S = STORE_WAIT_S + 600.0
"""How long a rank retries its final shard. The coordinator ends the job before that, with a reason."""
COMMIT_WAIT_S, COMMIT_POLL_S = 30.0, 0.01
WRITE_WAIT_S = 600.0
"""The timeout for writing a shard, so that a hanging store cannot stall training forever."""
SLOWEST_COPY_BYTES_PER_S = 100e6
BUFFER_SHARE = 1 / 6
"""The fraction of a worker's memory that the checkpoint buffer may add. The rest of the copy is spilled to disk."""
SPARE_SHARE = 1 / 8
"""The fraction of free memory that all ranks' copies of an unsharded state may use to avoid the slower disk."""


def commit_limit_s(size_bytes: int) -> float:
    """Return how long to wait for the commit of a written checkpoint, which may first be copied to other nodes."""
    return min(WRITE_WAIT_S, COMMIT_WAIT_S + size_bytes / SLOWEST_COPY_BYTES_PER_S)


class _Periodic(NamedTuple):
    """A written shard of a checkpoint that ``keep_every_n_steps`` keeps."""

    generation: int
    step: int
    awaited_until_s: float
    """The monotonic time after which newer shards no longer wait for its commit."""


class Checkpointer:
    """Saves this rank's share of the state in the background.

    In its methods, ``blob`` is the state common to all ranks, which is divided among them by size. ``pieces`` are the
    parts of a sharded state that this rank owns; only their tensors are saved.

    The checkpointer and its buffers live as long as the process. ``join`` sets its rank in each generation.

    The cluster drops an uncommitted checkpoint once a newer one is complete, and nodes copy shards concurrently. So a
    shard that follows one of a periodic checkpoint (``keep_every_n_steps``) is reported only after that one's commit.
    The writer counts as busy until then, which bounds the backlog.

    Args:
        committed: returns the latest checkpoint that is known to be committed.
        constants: extra values to store in every checkpoint, which are not part of the state.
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
        self._reported_slow_write = False
        """Whether the slowness of the latest shard has been reported."""
        self._begun_step = self._save_request = 0
        """The step and save request of the latest shard."""
        self.shard_bytes = 0
        """The size of the latest shard that was written."""
        self.is_audited = False
        """The value to report as ``ShardFact.audited``, set by the training loop."""
        self._room_bytes: int | None = None
        """The size limit of the buffer, computed on first use."""
        self._periodic: _Periodic | None = None
        self._has_failed: Callable[[], bool] = lambda: False
        self._unbroken_since = 0
        """The generation from which only planned changes have led to the present one."""

    def join(self, join: Join, has_failed: Callable[[], bool] = lambda: False) -> None:
        """Adopt the rank and generation of ``join`` for future saves. A save in progress is not affected.

        Args:
            has_failed: returns whether the generation has failed, after which its checkpoints may never be complete.
        """
        spec, self._has_failed = self._plan.spec, has_failed
        if not join.at_boundary:
            self._unbroken_since = join.generation
        if self._identity is not None and self._identity.world_size != join.world_size:
            # This rank's share and memory use have changed. Pinned blocks stay in use, since torch would cache them
            # anyway.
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
            DistroMLError: part of the state cannot be saved. This is checked here so that the job fails early.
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
        """Split ``tensors`` into those that are copied into the buffer and those that must be spilled to disk."""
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
        self._reported_slow_write, self._save_request = False, save_request
        shard = _shard_of(me, blob, pieces)
        in_memory, others = self._split(me, shard.tensors, is_sharded=bool(pieces))
        on_disk = spilled(others)
        buffered = copies_to_write(in_memory, self._writer.buffer, self._pinned)
        by_name = {copy.name: copy for copy in (*buffered, *on_disk.tensors)}
        copies = [by_name[name] for name in shard.tensors]
        values = _frozen(blob) | self._constants if me.rank == 0 else None
        regions = shard.regions if pieces else None
        self._writer.write(me, step, cursor, copies, values, regions, is_finite, on_disk.page_out)

    def leave_out(self, step: int) -> None:
        """Report that this step is not saved because this rank is still writing; once per slow
        shard."""
        me = self._identity
        assert me is not None
        if not self._reported_slow_write:
            self._reported_slow_write = True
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
        """Save a checkpoint and wait for the write. Return ``step`` if this rank's shard is durable, else None.

        Args:
            retry_check: if given, store failures are retried until this callback raises or ``FINAL_WAIT_S`` has passed.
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
        """Return whether this job is known to have committed a checkpoint of ``step`` or a later step."""
        known = self._known()
        return known is not None and self._is_own(known) and known.step >= step

    def _is_own(self, checkpoint: Checkpoint) -> bool:
        return checkpoint.directory.startswith(f"{self._plan.job_id}/")

    def wait_for_commit(self, step: int, check: Callable[[], None]) -> None:
        """Block until the checkpoint of ``step`` is committed, ``check`` raises, or ``COMMIT_WAIT_S`` has passed."""
        deadline_s = time.monotonic() + COMMIT_WAIT_S
        while not self.is_committed(step) and time.monotonic() < deadline_s:
            check()
            time.sleep(COMMIT_POLL_S)

    def _base(self, me: ShardIdentity, step: int) -> Base:
        """Return the tensors that a delta shard may reference: those of the latest checkpoint known to be committed."""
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
        # The next shard starts only after this writer has finished, so ``_save_request`` still belongs to this shard.
        durable = msgspec.structs.replace(
            shard, save_request=self._save_request, audited=self.is_audited
        )
        while self._would_overtake():
            time.sleep(COMMIT_POLL_S)
        self._link.send(ShardDurable(generation=identity.generation, shard=durable))
        if is_periodic(shard.step, self._plan.spec.checkpointing):
            limit_s = commit_limit_s(shard.size_bytes * identity.world_size)
            self._periodic = _Periodic(identity.generation, shard.step, time.monotonic() + limit_s)

    def _would_overtake(self) -> bool:
        """Return whether a periodic checkpoint is still on its way to its commit."""
        periodic = self._periodic
        if periodic is None or periodic.generation < self._unbroken_since or self._has_failed():
            return False
        return not self.is_committed(periodic.step) and time.monotonic() < periodic.awaited_until_s

    def _abandoned(self, identity: ShardIdentity, step: int, reason: str) -> None:
        self._link.send(ShardAbandoned(generation=identity.generation, step=step, reason=reason))


def _free_bytes() -> int:
    """Return the memory available on the host and within this process's limit, or 0 if the system does not report it."""
    allowed = capacity()
    return min(allowed.memory_bytes - memory_in_use(allowed), meminfo().get("MemAvailable", 0))


def share_of(blob: StateBlob, rank: int, world_size: int) -> dict[str, Tensor]:
    """Return the common tensors that ``rank`` saves, in file order.

    Rank 0 saves the values and the tensors nested in them, since those may differ between ranks.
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
    """Sort tensors by decreasing element size, so that each is aligned in the shard file."""
    return dict(sorted(tensors.items(), key=lambda item: (-item[1].element_size(), item[0])))


def _frozen(blob: StateBlob) -> dict[str, Any]:
    """Return a deep copy of the blob's values in stored form, since training continues to change them."""
    values: dict[str, Any] = decode_json(msgspec.json.encode(to_store(blob)))
    return values


def read_checkpoint(store: CheckpointStore, checkpoint: Checkpoint) -> tuple[Manifest, StateBlob]:
    """Read and verify a committed checkpoint, and return its manifest and its full state.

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
    """Read selected tensor regions and all values of a checkpoint, regardless of how it was sharded.

    At most one stored tensor is in memory in addition to the result. Whole tensors are not listed in the blob's
    ``regions``.

    Args:
        region_of: maps a tensor's name and shape to the region to read, or to None to skip the tensor.

    Raises:
        CorruptCheckpoint, StoreError: see ``read_checkpoint``.
        DistroMLError: a region does not fit the stored tensor.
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
    """Return a ``meta`` tensor with the full shape and the dtype of each tensor in a checkpoint."""
    return {
        whole.name: torch.empty(whole.shape, dtype=dtype_of(whole.dtype), device="meta")
        for whole in manifest.whole_tensors()
    }


def model_of(blob: StateBlob) -> dict[str, Tensor]:
    """Return the model's tensors in ``blob``, without the optimizer state."""
    return {name: t for name, t in blob.tensors.items() if name.startswith(MODEL_PREFIX)}


def check_same_model(
    theirs: Mapping[str, Tensor], own: Mapping[str, Tensor], checkpoint: Checkpoint, hint: str = ""
) -> None:
    """Check that the tensors of another job's checkpoint (``theirs``) match those of this job's model (``own``).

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
