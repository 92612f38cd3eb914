"""``CheckpointManager``: DistroML's checkpoint format for any training script, without a cluster.

The files are the same as a job's. Only the commit differs, since there is no Raft log: a checkpoint exists once its
manifest does, and rank 0 creates the manifest after all ranks have reported their shards durable. The ranks are those
of ``torch.distributed``, if it is initialized. Each holds the whole state, as in data parallel training, and writes a
share of it.

Raw bytes are saved separately, by each rank on its own (``checkpoint.byte_files``).
"""

from __future__ import annotations

import re
import time
import warnings
from collections.abc import Coroutine, Iterator
from pathlib import Path
from types import TracebackType
from typing import Any, overload

import msgspec
import torch
import torch.distributed as dist

from distroml.common.decoders import JsonDecoder, decode_json
from distroml.errors import CorruptCheckpoint, DistroMLError, NotFound, StoreError
from distroml.model import Checkpoint
from distroml.model.reports import DataCursor, ShardFact
from distroml.runtime.checkpoint.byte_files import (
    KEEP_LAST,
    ByteFiles,
    LoadedBytes,
    SavedBytes,
    frozen,
)
from distroml.runtime.checkpoint.byte_save import ByteSave
from distroml.runtime.checkpoint.commit import publish_latest, recover, write_manifest
from distroml.runtime.checkpoint.format.manifest import checkpoint_directory, checkpoints_directory
from distroml.runtime.checkpoint.writer import ShardIdentity, ShardWriter
from distroml.runtime.storage.stores.interface import Buffer
from distroml.runtime.storage.stores.opening import open_place
from distroml.runtime.training.checkpointing.checkpointer import read_checkpoint, share_of
from distroml.runtime.training.communication.threads import inside_torch
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.state.values.pinned import PinnedMemory, copies_to_write
from distroml.runtime.training.state.values.plain_values import Aside, from_plain, to_plain
from distroml.runtime.training.state.values.tensor_bytes import (
    all_as_stored,
    all_from_stored,
)

RUN = "run"
STATE_VALUE, DTYPES_VALUE = "state", "dtypes"
MAX_CANDIDATES = 64
"""The maximum number of checkpoints, newest first, that a distributed restore tries."""
REPORT_BYTES = 4096
"""The size of a rank's report on its shard; its reason is truncated to fit."""
_MANIFEST = re.compile(r"ckpt_step_(\d{8,12})/manifest(?:\.g(\d{1,12}))?\.json\Z")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}\Z")


DAMAGE = (CorruptCheckpoint, NotFound)
"""The errors after which ``restore`` tries an older checkpoint. Store failures and unknown formats are raised."""


class _Report(msgspec.Struct, frozen=True):
    shard: ShardFact | None = None
    reason: str = ""


class _ReadFailure(msgspec.Struct, frozen=True):
    """The reason why a rank cannot read a checkpoint. ``text`` is empty if the read succeeded."""

    text: str
    damaged: bool
    """Whether the error is one of ``DAMAGE``."""


_failure_decoder = JsonDecoder(_ReadFailure)


class CheckpointManager:
    """Saves and restores checkpoints in any training script: nested dicts of tensors and plain values, or raw bytes.

    If ``torch.distributed`` is initialized, every rank must create a manager and make the same calls to ``save_async``,
    ``wait`` and ``restore``. Other processes that share a place each need their own ``name``.

    Args:
        place: a directory shared by all ranks, which is created if it is missing, or the URL of a store:
            ``file:///directory`` (which must exist), ``s3://bucket/prefix``, ``gs://…`` or ``az://…``.
        name: the name of the training run. Each name has its own checkpoints.
        keep_last: how many checkpoints of raw bytes to retain (default 5). Omit it for dicts, which are never deleted.

    Raises:
        StoreError: the type of store is unknown.
        DistroMLError: ``name`` is invalid.
    """

    def __init__(
        self, place: str | Path, *, name: str = "script", keep_last: int | None = None
    ) -> None:
        if not _NAME.match(name):
            raise DistroMLError(
                f"'{name}' is not a valid name: use letters, digits, '.', '_' and '-'."
            )
        self._store = open_place(place)
        self._name = name
        self._pinned = PinnedMemory("checkpoints")
        self._writer = ShardWriter(self._store, self._durable, self._abandoned)
        self._failure = ""
        self._rank, self._world_size, self._group = 0, 1, None
        if dist.is_available() and dist.is_initialized():
            self._rank, self._world_size = dist.get_rank(), dist.get_world_size()
            # A group of its own: background communication must not mix with the script's
            # collectives.
            self._group = dist.new_group(backend="gloo")
        (attempt, *_) = self._exchange(str(int(time.time())).encode())
        self._attempt = int(attempt)
        """A number added to file names if an earlier run of the script left different contents under the plain name."""
        self._keep_last = keep_last
        retained = KEEP_LAST if keep_last is None else keep_last
        self._byte_files = ByteFiles(self._store, f"{name}/bytes", self._rank, retained)
        self._byte_save: ByteSave | None = None

    @overload
    def save_async(self, state: dict[str, Any], step: int) -> None: ...
    @overload
    def save_async(self, state: Buffer, step: int) -> Coroutine[Any, Any, SavedBytes]: ...
    def save_async(
        self, state: dict[str, Any] | Buffer, step: int
    ) -> Coroutine[Any, Any, SavedBytes] | None:
        """Copy ``state`` and save it in the background. The caller may modify ``state`` once this returns.

        This first waits for any save in progress. If that save failed, it only warns; call ``wait`` to get an
        exception.

        Args:
            state: nested dicts, lists and tuples of tensors and plain values, as ``state_dict()`` returns them, or
                bytes.
            step: the number that identifies the checkpoint, from 0 to 999,999,999,999.

        Returns:
            None for a dict. For bytes, a coroutine that finishes when they are durable, or raises ``StoreError``.

        Raises:
            DistroMLError: a value in ``state`` cannot be saved. The message names it.
        """
        try:
            self.wait()
        except StoreError as error:
            warnings.warn(str(error), RuntimeWarning, stacklevel=2)
        if isinstance(state, Buffer):
            self._byte_save = ByteSave(self._byte_files, frozen(state, step), step)
            return self._byte_save.durable()
        self._save_dict(state, step)
        return None

    def _save_dict(self, state: dict[str, Any], step: int) -> None:
        if self._keep_last is not None:
            raise DistroMLError("keep_last is for saves of bytes; leave it out to save a dict.")
        if not 0 <= step < 10**12:
            raise DistroMLError(f"step {step} is not from 0 to 999,999,999,999.")
        aside = Aside()
        values = msgspec.json.encode(to_plain(state, "", aside))
        if aside.problems:
            raise DistroMLError(f"The state cannot be saved: {aside.problems[0]}.")
        tensors, dtypes = all_as_stored(aside.tensors)
        share = share_of(StateBlob(tensors, {}), self._rank, self._world_size)
        copies = copies_to_write(share, self._writer.buffer, self._pinned)
        me = ShardIdentity(
            job_id=self._name,
            run_id=RUN,
            generation=self._attempt,
            rank=self._rank,
            world_size=self._world_size,
            strategy="data_parallel",
            backend="gloo",
        )
        plain = {STATE_VALUE: decode_json(values), DTYPES_VALUE: dtypes}
        self._writer.write(
            me, step, DataCursor(epoch=0, batch=step), copies, plain if self._rank == 0 else None
        )

    def wait(self) -> None:
        """Block until the save in progress has finished. For a dict, this includes the shards of all ranks.

        Raises:
            StoreError: the last save failed; raised once, with the reason.
        """
        if self._byte_save is not None:
            self._byte_save.wait()
        self._writer.wait()
        failure, self._failure = self._failure, ""
        if failure:
            raise StoreError(failure)

    def steps(self) -> list[int]:
        """Return the steps of all complete checkpoints, oldest first.

        Checkpoints of raw bytes are listed only if no dict has been saved.
        """
        return sorted(self._manifests() or {save.step for save in self._byte_files.saves()})

    def latest(self) -> int | None:
        """Return the step of the latest complete checkpoint, or None if there is none."""
        return max(self.steps(), default=None)

    def load(self, step: int | None = None) -> LoadedBytes | None:
        """Return the step and the verified bytes that this rank passed to ``save_async``, or None if it saved none.

        ``step`` and the exceptions have the same meaning as in ``restore``.
        """
        self.wait()
        return self._byte_files.load(step)

    def restore(self, step: int | None = None) -> dict[str, Any]:
        """Read and verify a dict that ``save_async`` saved, and return it with its tensors on the CPU.

        Args:
            step: the checkpoint to read. The default is the latest; if that is damaged on any rank, the manager warns
                and falls back to the previous one.

        Raises:
            NotFound: there is no such checkpoint.
            CorruptCheckpoint: the checkpoint is damaged, or without ``step``, all are. The message names the file, the
                position and the hashes.
            StoreError: the store failed, or an incompatible version wrote the checkpoint. Neither causes a fallback.
        """
        self.wait()
        manifests = self._manifests()
        wanted = sorted(manifests, reverse=True) if step is None else [step]
        # Use rank 0's list, since another checkpoint may have appeared meanwhile.
        if self._group is not None:
            (gathered, *_) = self._exchange(msgspec.json.encode(wanted[:MAX_CANDIDATES]))
            wanted = decode_json(gathered, type=list[int])
        damage: StoreError | NotFound | None = None
        for candidate in wanted:
            state, error = self._try(candidate, manifests)
            if error is None:
                return state
            if step is not None or not isinstance(error, DAMAGE):
                raise error
            warnings.warn(str(error), RuntimeWarning, stacklevel=2)
            damage = error
        if damage is None and self._byte_files.saves():
            raise NotFound(f"The checkpoints of '{self._name}' are bytes; read them with load().")
        raise damage or NotFound(f"There is no checkpoint of '{self._name}' yet.")

    def close(self) -> None:
        """Wait for the save in progress, and raise ``StoreError`` if it failed."""
        self.wait()

    def __enter__(self) -> CheckpointManager:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if kind is None:
            self.close()
        elif self._group is None:
            self._writer.wait()  # other ranks may be gone: nothing is waited for that needs them

    # --- the commit --------------------------------------------------------------------------------------------

    def _durable(self, me: ShardIdentity, shard: ShardFact) -> None:
        self._settle(_Report(shard=shard))

    def _abandoned(self, me: ShardIdentity, step: int, reason: str) -> None:
        self._settle(_Report(reason=reason[: REPORT_BYTES // 8]))

    @inside_torch()
    def _settle(self, own_report: _Report) -> None:
        """Gather all ranks' reports, commit on rank 0 if all succeeded, and share the outcome. Runs in the writer
        thread.
        """
        try:
            gathered = [
                decode_json(message, type=_Report)
                for message in self._exchange(msgspec.json.encode(own_report))
            ]
            reason = "; ".join(report.reason for report in gathered if report.shard is None)
            if not reason and self._rank == 0:
                reason = self._commit(
                    [report.shard for report in gathered if report.shard is not None]
                )
            # After this exchange, all ranks agree on whether the checkpoint exists.
            (outcome, *_) = self._exchange(reason[: REPORT_BYTES // 8].encode())
            self._failure = outcome.decode(errors="replace")
        except Exception as error:  # the collective failed because another rank is gone
            self._failure = f"rank {self._rank}: the other ranks cannot be notified: {error}"

    def _commit(self, shards: list[ShardFact]) -> str:
        """Create the manifest; return the reason if that fails."""
        try:
            checkpoint = write_manifest(
                self._store,
                job_id=self._name,
                run_id=RUN,
                generation=self._attempt,
                shards=shards,
                committed_at=time.time(),
            )
            publish_latest(self._store, checkpoint)
        except DistroMLError as error:
            return error.detail
        return ""

    def _exchange(self, message: bytes) -> list[bytes]:
        """Gather one message of each rank, in rank order."""
        if self._group is None:
            return [message]
        if len(message) > REPORT_BYTES:
            raise DistroMLError(f"{len(message)} bytes are more than {REPORT_BYTES}")
        length = len(message).to_bytes(4, "big")
        padded = bytearray(length + message + bytes(REPORT_BYTES - len(message)))
        rows = [torch.empty(len(padded), dtype=torch.uint8) for _ in range(self._world_size)]
        dist.all_gather(rows, torch.frombuffer(padded, dtype=torch.uint8), group=self._group)
        gathered = [bytes(row.numpy()) for row in rows]
        return [frame[4 : 4 + int.from_bytes(frame[:4], "big")] for frame in gathered]

    # --- reading -----------------------------------------------------------------------------------------------

    def _manifests(self) -> dict[int, str]:
        """Return the manifest's file name for each step, taken from the latest attempt that saved the step."""
        latest: dict[int, tuple[int, str]] = {}
        for step, attempt, file in self._listed():
            latest[step] = max(latest.get(step, (-1, "")), (attempt, file))
        return {step: file for step, (_, file) in latest.items()}

    def _listed(self) -> Iterator[tuple[int, int, str]]:
        parent = checkpoints_directory(self._name, RUN)
        for path in self._store.list(parent):
            match = _MANIFEST.match(path.removeprefix(f"{parent}/"))
            if match:
                yield int(match[1]), int(match[2] or 0), path.rpartition("/")[2]

    def _try(
        self, step: int, manifests: dict[int, str]
    ) -> tuple[dict[str, Any], StoreError | NotFound | None]:
        """Read ``step`` on all ranks, and return the state and an error if any rank failed.

        All ranks agree on whether the error is one of ``DAMAGE``.
        """
        state: dict[str, Any] = {}
        failure: StoreError | NotFound | None = None
        try:
            state = self._read(step, manifests)
        except (StoreError, NotFound) as error:
            failure = error
        own_report = _ReadFailure(
            (str(failure) if failure else "")[: REPORT_BYTES // 8],
            isinstance(failure, DAMAGE),
        )
        gathered = map(_failure_decoder.decode, self._exchange(msgspec.json.encode(own_report)))
        worst = min(
            (report for report in gathered if report.text),
            key=lambda report: report.damaged,
            default=own_report,
        )
        if worst.text and (failure is None or (own_report.damaged and not worst.damaged)):
            kind = CorruptCheckpoint if worst.damaged else StoreError
            failure = kind(f"Another rank cannot read step {step}: {worst.text}")
        return state, failure

    def _read(self, step: int, manifests: dict[int, str]) -> dict[str, Any]:
        if step not in manifests:
            there = ", ".join(map(str, sorted(manifests)[-10:])) or "none"
            raise NotFound(
                f"There is no checkpoint of step {step} of '{self._name}'; there are: {there}."
            )
        directory = checkpoint_directory(self._name, RUN, step)
        record: Checkpoint = recover(self._store, directory, manifests[step])
        manifest, blob = read_checkpoint(self._store, record)
        tensors = all_from_stored(blob.tensors, manifest.values.get(DTYPES_VALUE, {}))
        state: dict[str, Any] = from_plain(manifest.values[STATE_VALUE], tensors)
        return state
