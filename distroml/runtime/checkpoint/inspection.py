"""Inspect checkpoints without restoring them: verify their bytes, and list those in a store.

Both read a lot and block; they run in a thread and poll ``stopped`` for cancellation.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cache, partial

from msgspec import Struct
from msgspec.structs import replace

from distroml.common.decoders import decode_json
from distroml.errors import UNDECODABLE, CorruptCheckpoint, StoreError
from distroml.model import Checkpoint
from distroml.model.jobs.health import Cutoff
from distroml.runtime.checkpoint.commit import record_of
from distroml.runtime.checkpoint.format.manifest import (
    LATEST_FILE,
    MAX_MANIFEST_BYTES,
    ShardRecord,
    checkpoint_directory,
    decode_manifest,
)
from distroml.runtime.checkpoint.format.rollbacks import (
    MAX_ROLLBACKS_BYTES,
    ROLLBACKS_FILE,
    decode_rollbacks,
)
from distroml.runtime.checkpoint.format.shard_check import damage
from distroml.runtime.checkpoint.reader import read_manifest
from distroml.runtime.storage.stores.interface import CheckpointStore, MissingFile

MAX_FOUND = 10_000
"""The most checkpoints that ``survey`` lists in one store; exceeding it is an error."""
MAX_NAME_CHARACTERS = 63
DEFAULT_METRIC = "loss"
"""The metric recorded for a discovered checkpoint, since the spec that chose one is lost."""

_PLACE = re.compile(
    r"([A-Za-z0-9][A-Za-z0-9_-]{0,62})/([A-Za-z0-9][A-Za-z0-9_-]{0,62})/checkpoints/ckpt_step_(\d{8,12})\Z"
)
_MANIFEST = re.compile(r"manifest(?:\.g(\d{1,9}))?\.json\Z")

Stopped = Callable[[], bool]


class Stop(Exception):
    """Raised to abort an inspection that the caller has cancelled."""


class FileCheck(Struct, frozen=True, kw_only=True):
    """The result of verifying one file of a checkpoint."""

    path: str
    size_bytes: int
    problem: str = ""
    """A description of the damage, or "" if the file is intact."""


class Found(Struct, frozen=True, kw_only=True):
    """A checkpoint found in a store, with its record reconstructed without the cluster's log."""

    job_id: str
    run_id: str
    checkpoint: Checkpoint
    project: str = ""
    """The project named in the manifest, or "" if there is none."""


class Unusable(Struct, frozen=True, kw_only=True):
    """A checkpoint directory that cannot be restored from, and the reason."""

    directory: str
    reason: str


class Survey(Struct, frozen=True, kw_only=True):
    """The usable and unusable checkpoints in a store, sorted by job, run and step."""

    found: tuple[Found, ...]
    unusable: tuple[Unusable, ...]


def verify(
    store: CheckpointStore,
    checkpoint: Checkpoint,
    others: Collection[Checkpoint],
    stopped: Stopped,
) -> list[FileCheck]:
    """Read each file of a checkpoint, those that it refers to included, and compare size and hash.

    Args:
        others: checkpoints of the same run; those in ``checkpoint.refers_to`` are needed.

    Raises:
        StoreError: the store cannot be read.
        Stop: ``stopped`` returned True.
    """
    referred = [other for other in others if other.directory in checkpoint.refers_to]
    checks: list[FileCheck] = []
    for current in (checkpoint, *referred):
        path = f"{current.directory}/{current.manifest}"
        try:
            manifest = read_manifest(store, current)
        except CorruptCheckpoint as error:
            checks.append(FileCheck(path=path, size_bytes=0, problem=error.detail))
            continue
        checks.append(FileCheck(path=path, size_bytes=store.size(path)))
        for shard in manifest.shards:
            path = f"{current.directory}/{shard.file}"
            problem = _difference(store, path, shard, stopped)
            checks.append(FileCheck(path=path, size_bytes=shard.size_bytes, problem=problem))
    missing = set(checkpoint.refers_to) - {other.directory for other in referred}
    checks += [
        FileCheck(path=name, size_bytes=0, problem="it is referred to and not listed any more")
        for name in sorted(missing)
    ]
    return checks


def _difference(store: CheckpointStore, path: str, shard: ShardRecord, stopped: Stopped) -> str:
    """Return how a shard file differs from what was committed, or "" if it is intact."""

    def check_stop() -> None:
        if stopped():
            raise Stop

    try:
        size = store.size(path)
        if size != shard.size_bytes:
            return f"has {size} bytes instead of {shard.size_bytes}"
        return damage(store, path, shard.header_sha256, check_stop)
    except MissingFile:
        return "is missing"


# --- listing a store's checkpoints ---


def survey(
    store: CheckpointStore, name: str, *, thorough: bool, stopped: Stopped, below: str = ""
) -> Survey:
    """List the checkpoints in a store, and check that each has a valid manifest and all its files.

    If a step has several manifests, the one that ``LATEST`` names wins, otherwise the newest
    generation's.

    Args:
        name: the store's name or URL, as written in specs.
        thorough: read and compare every byte as well.
        below: restricts the search to this directory.

    Raises:
        StoreError: the store cannot be read, or has more than ``MAX_FOUND`` checkpoints.
        Stop: ``stopped`` returned True.
    """
    files: dict[str, set[str]] = defaultdict(set)
    rolled_back: set[str] = set()
    for path in store.list(below):
        directory, _, file = path.rpartition("/")
        if _PLACE.match(directory):
            files[directory].add(file)
        elif file == ROLLBACKS_FILE:
            rolled_back.add(directory)
    if len(files) > MAX_FOUND:
        raise StoreError(
            f"The store has {len(files)} checkpoints, the limit of one import is {MAX_FOUND}; "
            "name a part of it in the URL."
        )
    latest = {parent: _latest(store, parent) for parent in {_parent(name) for name in files}}
    cutoffs_in = cache(partial(cutoffs_of, store))
    found: list[Found] = []
    unusable: list[Unusable] = []
    for directory in sorted(files):
        if stopped():
            raise Stop
        try:
            parent = _parent(directory)
            cutoffs = cutoffs_in(parent) if parent in rolled_back else ()
            found.append(
                _inspect(store, name, directory, files[directory], latest[parent], cutoffs)
            )
        except ValueError as error:
            unusable.append(Unusable(directory=directory, reason=str(error)))
    return _consistent(store, found, unusable, thorough=thorough, stopped=stopped)


def _consistent(
    store: CheckpointStore,
    found: list[Found],
    unusable: list[Unusable],
    *,
    thorough: bool,
    stopped: Stopped,
) -> Survey:
    """Move checkpoints from ``found`` to ``unusable`` if they refer to an unusable checkpoint.

    With ``thorough``, checkpoints whose files fail verification are moved too.
    """
    good = {entry.checkpoint.directory: entry for entry in found}
    for entry in found:  # sorted by run and step, so referenced checkpoints come first
        checkpoint = entry.checkpoint
        problem = next(
            (
                f"it refers to {name}, which is not usable"
                for name in checkpoint.refers_to
                if name not in good
            ),
            "",
        )
        if thorough and not problem:
            others = [good[name].checkpoint for name in checkpoint.refers_to]
            checks = verify(store, checkpoint, others, stopped)
            problem = next((f"{c.path} {c.problem}" for c in checks if c.problem), "")
        if problem:
            del good[checkpoint.directory]
            unusable.append(Unusable(directory=checkpoint.directory, reason=problem))
    return Survey(
        found=tuple(good.values()),
        unusable=tuple(sorted(unusable, key=lambda entry: entry.directory)),
    )


def _inspect(
    store: CheckpointStore,
    name: str,
    directory: str,
    files: set[str],
    latest: tuple[str, str],
    cutoffs: tuple[Cutoff, ...],
) -> Found:
    """Return the checkpoint in ``directory``. Raises ValueError with the reason if none is usable."""
    reasons = []
    for file in _manifests(files, latest[1] if latest[0] == directory.rpartition("/")[2] else ""):
        try:
            found = _found(store, name, directory, file)
        except ValueError as error:
            reasons.append(f"{file}: {error}")
            continue
        if not any(cutoff.covers(found.checkpoint) for cutoff in cutoffs):
            return found
        reasons.append(f"{file}: a rollback has taken it out of use")
    raise ValueError("; ".join(reasons) or "it has no manifest: it was never completed")


def _manifests(files: Iterable[str], first: str) -> Iterator[str]:
    """Yield the manifest names among ``files``: ``first``, then the rest by descending generation."""
    matches = {file: match for file in files if (match := _MANIFEST.match(file))}
    if first in matches:
        yield first
    for file in sorted(matches, key=lambda file: -int(matches[file][1] or 0)):
        if file != first:
            yield file


def _found(store: CheckpointStore, name: str, directory: str, file: str) -> Found:
    """Build a checkpoint's record from one manifest. Raises ValueError if the files do not match it."""
    path = f"{directory}/{file}"
    size = store.size(path)
    if size > MAX_MANIFEST_BYTES:
        raise ValueError(f"it has {size} bytes, the limit is {MAX_MANIFEST_BYTES}")
    data = store.read(path)
    manifest = decode_manifest(data)
    place = _PLACE.match(directory)
    assert place is not None  # only such directories are inspected
    if checkpoint_directory(manifest.job_id, manifest.run_id, manifest.step) != directory:
        raise ValueError(
            f"it is of job {manifest.job_id[:64]}, run {manifest.run_id[:64]}, step {manifest.step}"
        )
    for shard in manifest.shards:
        try:
            actual_bytes = store.size(f"{directory}/{shard.file}")
        except MissingFile:
            raise ValueError(f"{shard.file} is missing") from None
        if actual_bytes != shard.size_bytes:
            raise ValueError(f"{shard.file} has {actual_bytes} bytes instead of {shard.size_bytes}")
    return Found(
        job_id=manifest.job_id,
        run_id=manifest.run_id,
        project=(manifest.project or "")[:MAX_NAME_CHARACTERS],
        checkpoint=replace(
            record_of(manifest, directory, file, data, metric=DEFAULT_METRIC), store=name
        ),
    )


def cutoffs_of(store: CheckpointStore, parent: str) -> tuple[Cutoff, ...]:
    """Read a run's rollback cutoffs from its ``ROLLBACKS`` file. Raises ValueError if that is damaged."""
    path = f"{parent}/{ROLLBACKS_FILE}"
    try:
        return decode_rollbacks(store.read(path, 0, min(store.size(path), MAX_ROLLBACKS_BYTES)))
    except MissingFile:
        return ()


def _latest(store: CheckpointStore, parent: str) -> tuple[str, str]:
    """Return the directory and manifest named by a run's ``LATEST`` file, or empty strings."""
    try:
        raw = decode_json(store.read(f"{parent}/{LATEST_FILE}"), type=dict[str, object])
        return str(raw.get("directory", "")), str(raw.get("manifest", ""))
    except (MissingFile, *UNDECODABLE):
        return "", ""


def _parent(directory: str) -> str:
    return directory.rpartition("/")[0]
