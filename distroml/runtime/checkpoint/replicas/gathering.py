"""Downloads the files of a committed checkpoint to this node, before a restore or to repair damage.

The manifest is fetched first and verified against the hash in the log; the other files are verified against the
manifest. A damaged local copy is replaced with a peer's. Marking a checkpoint corrupt is permanent, so it happens only
after every node that might have an intact copy has responded without one. Otherwise the checkpoint is reported as
unavailable, and the caller retries.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from functools import partial

from distroml.common.tasks import cancel_all
from distroml.errors import CheckpointAway, CorruptCheckpoint, StoreError
from distroml.model import Checkpoint
from distroml.runtime.checkpoint.format.manifest import Manifest, path_of
from distroml.runtime.checkpoint.reader import decode_committed
from distroml.runtime.checkpoint.replicas.fetching import Fetcher, NoGoodCopy
from distroml.runtime.checkpoint.replicas.local import LocalReplicas
from distroml.runtime.checkpoint.replicas.wire import ABSENT, File
from distroml.runtime.storage.peers.replication import Neighbours
from distroml.runtime.storage.stores.interface import exists

UNAVAILABLE_TIMEOUT_S = 10.0
"""How long one attempt waits for unavailable nodes: they may just be restarting."""
NO_COPY_TIMEOUT_S = 5.0
"""How long one attempt keeps retrying after all nodes report no copy; a copy may be mid-replacement."""
RETRY_S = 0.5
MAX_NAMED = 8
"""Maximum number of nodes listed in an error message."""

_log = logging.getLogger(__name__)


def manifest_file(checkpoint: Checkpoint) -> File:
    """Return the path and hash of a committed checkpoint's manifest."""
    return File(f"{checkpoint.directory}/{checkpoint.manifest}", checkpoint.manifest_sha256)


def shard_files(checkpoint: Checkpoint, manifest: Manifest) -> list[File]:
    """Return all shard files that a checkpoint needs, including those of earlier checkpoints."""
    return [
        File(path_of(checkpoint.directory, record.file), record.header_sha256, record.size_bytes)
        for record in manifest.files
    ]


class CheckpointGatherer:
    """Fetches the files of checkpoints to this node."""

    def __init__(
        self, node: str, own: LocalReplicas, fetcher: Fetcher, neighbours: Callable[[], Neighbours]
    ) -> None:
        self._node, self._own, self._fetcher = node, own, fetcher
        self._neighbours = neighbours
        self.counts = {"mended": 0}
        """The number of corrupt local copies that were replaced."""

    async def manifest(
        self, checkpoint: Checkpoint, *, patience_s: float = UNAVAILABLE_TIMEOUT_S
    ) -> Manifest:
        """Fetch a checkpoint's manifest to this node, retrying for up to ``patience_s``, and return it.

        Raises:
            CorruptCheckpoint: no node has an intact copy.
            CheckpointAway: no reachable node has an intact copy.
            StoreError: the disk failed, or the manifest has an unsupported format version.
        """
        file = manifest_file(checkpoint)
        await self._have(checkpoint, file, mend=True, patience_s=patience_s)
        data = await self._own.run(partial(self._own.store.read, file.path))
        return decode_committed(checkpoint, file.path, data)

    async def gather(self, checkpoint: Checkpoint, *, mend: bool) -> None:
        """Fetch all files of a checkpoint to this node.

        Args:
            mend: also verify existing local copies in full, and replace damaged ones.

        Raises:
            CorruptCheckpoint: a file has no intact copy on any node.
            CheckpointAway: a file has no intact copy on a reachable node, but other nodes may have one.
            StoreError: the disk failed.
        """
        manifest = await self.manifest(checkpoint)
        await self._have_all(checkpoint, shard_files(checkpoint, manifest), mend)

    async def mend(self, checkpoint: Checkpoint, paths: Iterable[str]) -> bool:
        """Replace damaged local copies of the checkpoint's files in ``paths``; return whether all are now intact.

        Raises:
            StoreError: the disk failed.
        """
        try:
            manifest = await self.manifest(checkpoint, patience_s=0.0)
            wanted = [file for file in shard_files(checkpoint, manifest) if file.path in set(paths)]
            for file in wanted:
                await self._have(checkpoint, file, mend=True, patience_s=0.0)
        except (CorruptCheckpoint, CheckpointAway) as error:
            _log.error("%s", error)
            return False
        return True

    async def _have_all(self, checkpoint: Checkpoint, files: list[File], mend: bool) -> None:
        fetches = [
            asyncio.ensure_future(
                self._have(checkpoint, file, mend=mend, patience_s=UNAVAILABLE_TIMEOUT_S)
            )
            for file in files
        ]
        try:
            await asyncio.gather(*fetches)
        finally:
            await cancel_all(fetches)

    async def _have(
        self, checkpoint: Checkpoint, file: File, *, mend: bool, patience_s: float
    ) -> None:
        """Ensure that this node has a copy of ``file``; with ``mend``, verify an existing copy in full."""
        here, broken = await self._own.run(partial(self._check_local, file, thoroughly=mend))
        if here:
            return
        if broken:
            _log.error("copies: this node (%s) has a broken %s: %s", self._node, file.path, broken)
        await self._fetch(checkpoint, file, broken, patience_s)
        if broken:
            self.counts["mended"] += 1
            _log.warning("copies: %s is replaced by another node's", file.path)

    def _check_local(self, file: File, *, thoroughly: bool) -> tuple[bool, str]:
        """Return whether a valid local copy exists, and a description of the damage if it is invalid."""
        try:
            if not exists(self._own.store, file.path):
                return False, ""
            if not thoroughly and self._own.size(file) != ABSENT:
                return True, ""
            problem = self._own.damage(file)
        except StoreError as error:  # a disk that cannot be read has no good copy
            problem = error.detail
        return not problem, problem

    async def _fetch(
        self, checkpoint: Checkpoint, file: File, broken: str, patience_s: float
    ) -> None:
        now_s = asyncio.get_running_loop().time
        begun_s = all_replied_s = now_s()
        while True:
            try:
                await self._fetcher.fetch(file, replace=bool(broken))
                return
            except NoGoodCopy as error:
                # Refreshed, since a node that joined meanwhile was not asked.
                near = self._neighbours()
                silent = near.may_have - error.without
                may_come = bool(silent) or not near.complete
                if may_come:
                    all_replied_s = now_s()
                waited_s = now_s() - (begun_s if may_come else all_replied_s)
                worth_s = UNAVAILABLE_TIMEOUT_S if may_come else NO_COPY_TIMEOUT_S
                alone = near.complete and not near.may_have
                if alone or waited_s >= min(patience_s, worth_s):
                    raise self._failure(checkpoint, file, error, broken, near) from None
            await asyncio.sleep(RETRY_S)

    def _failure(
        self,
        checkpoint: Checkpoint,
        file: File,
        error: NoGoodCopy,
        broken: str,
        near: Neighbours,
    ) -> StoreError:
        detail = f"Checkpoint of step {checkpoint.step}: {error.detail}"
        if broken:
            detail += f" The copy of node '{self._node}' is broken: {broken}."
        kind: type[StoreError] = CorruptCheckpoint
        silent = near.may_have - error.without
        if not near.complete:
            kind = CheckpointAway
            detail += " This node does not know all others yet."
        elif silent:
            kind = CheckpointAway
            detail += f" Nodes that do not respond and may have it: {', '.join(sorted(silent)[:MAX_NAMED])}."
        return kind(detail, path=file.path, checkpoint_step=checkpoint.step)
