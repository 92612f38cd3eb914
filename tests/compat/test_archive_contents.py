"""The archive of a release has all that the release can store, or a reason why a part is missing."""

from __future__ import annotations

import lzma
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec import Struct

from distroml.consensus.raft.snapshot import decode_file
from distroml.consensus.state import ClusterState, decode_state, encode_state
from distroml.model import Job, Node, levels
from distroml.model.commands import decode_entry
from distroml.runtime.training.loop.run_state import VARIABLES_TENSOR
from distroml.runtime.worker.startup.settings.record import SETTINGS_VALUE
from distroml.spec.strategies import CASTS, METHODS, STRATEGIES
from tests.compat.archives import (
    BACKUP,
    DATABASE,
    LOCAL,
    WITH_ALL_FORMATS,
    archive_of,
    open_archive,
)
from tests.compat.level_contents import fields_at
from tests.compat.releases import RELEASED
from tests.compat.workload import QUANTIZED

pytestmark = pytest.mark.integration

EMPTY_ON_NODES = {
    "lasts only while a job moves or waits for its turn": "Job.outgoing Job.preempted ClusterState.claims",
    "lasts only while a job keeps failing": "Job.first_strike Job.ruled_out",
    "needs a host on which jobs fail that succeed elsewhere": "Node.failures",
    "needs a job that backfills while slots are kept for a larger one": "Job.out_of_turn",
    "needs GPUs": "Job.gpu_model Node.gpus",
    "needs a collector of traces": "Job.traceparent",
    "needs an agent that was restarted while its workers ran": "Node.workers_since",
    "is set only in a cluster that was restored or revived": "ClusterState.refoundings Job.restored",
    "is set only in a cluster that was restored and not confirmed": "ClusterState.unconfirmed_restore",
    "is set only by the nodes of distroml-run, whose log ends with the run": "Node.labels",
    "needs a container runtime": "Job.image_pin",
    "needs more removed jobs than the state lists": "ClusterState.dropped_leftovers",
    "is set by the log behind the snapshot, for the commit that is queued": "Job.ending Job.unstored",
    "would expire before the archive is opened": "Node.drain_deadline",
}
"""Why no snapshot of the real nodes sets a field. The generated states set these too."""
EMPTY_AT = {
    "2bc8b45": {
        "its archive has a smaller workload; test_levels.py compares random logs with that release": (
            "ClusterState.refused Job.backoff_s Job.imported Job.initial Job.removed Job.save_request "
            "Job.saved_request Node.drained Node.status"
        )
    }
}
"""The same for single releases."""
FILES = {
    "*/raft/*.wal": 1,
    "*/raft/*.snap": 1,
    "*/history/*/metrics.*": 1,
    "*/history/*/logs.*": 1,
    "*/store/job-*/**/*.json": 1,
    "*/history/*/outline.*": 7,
    "*/store/blobs/**/*": 7,
    "*/archive/outbox.sqlite": 7,
    DATABASE: 7,
    f"{LOCAL}/credentials.json": 7,
    f"{LOCAL}/clusters/*/cluster.json": 7,
    f"{LOCAL}/slurm/handover.json": 7,
    f"{LOCAL}/elastic.safetensors": 7,
    f"{LOCAL}/elastic-zero.safetensors": 7,
    f"{LOCAL}/elastic-topk.safetensors": 7,
    f"{LOCAL}/bytes/**/*": 7,
    f"{LOCAL}/tensors/**/*": 7,
    "data/derived/tokenized/**/*": 7,
    "data/derived/packed/**/*": 16,
    "*/store/**/ROLLBACKS": 16,
    BACKUP: 16,
    "**/files/SAVED.*": 17,
    "**/.clusters/*/job-*": 17,
    "*/queued-commits/*": 17,
}
"""The files of each format, with the level of the first release that writes them."""
IN_CHECKPOINTS = {
    "variables": {SETTINGS_VALUE: 17, VARIABLES_TENSOR: 17, "best": 17},
    "huggingface": {"original/vocab.txt": 17},
    QUANTIZED: {
        "training_template": 17,
        "quantization_config": 17,
        "exp_avg_sq_row": 17,
    },
}
"""Names in the checkpoints of some jobs, with the level of the first release that writes them."""


def _structs(value: Any) -> Iterator[Struct]:
    if isinstance(value, Struct):
        yield value
        value = msgspec.structs.astuple(value)
    if isinstance(value, dict | tuple | list):
        for one in value.values() if isinstance(value, dict) else value:
            yield from _structs(one)


def _unset(level: int, values: list[Any]) -> set[str]:
    """Return the fields of a level that have their default wherever they occur in the values."""
    by_kind: dict[type, list[Struct]] = {}
    for one in _structs(values):
        by_kind.setdefault(type(one), []).append(one)
    return {
        f"{kind.__name__}.{name}"
        for kind, name, default in fields_at(level, type(values[0]))
        if all(getattr(one, name) == default for one in by_kind.get(kind, ()))
    }


@pytest.mark.parametrize("commit", RELEASED)
def test_the_nodes_have_filled_each_part_of_the_state(commit: str, tmp_path: Path) -> None:
    open_archive(archive_of(commit), tmp_path)
    states = [
        decode_state(decode_file(one.read_bytes(), one.name).blob)
        for one in tmp_path.glob("*/raft/*.snap")
    ]
    level = RELEASED[commit].level
    assert {one.level for one in states} == {level}
    parts = {
        f"{kind.__name__}.{name}"
        for kind, name, _ in fields_at(level, ClusterState)
        if kind in (ClusterState, Job, Node)
    }
    explained = {
        name
        for names in (EMPTY_ON_NODES | EMPTY_AT.get(commit, {})).values()
        for name in names.split()
    }
    empty = sorted(_unset(level, states) & parts - explained)
    assert not empty, f"fill these in workload.py, or give a reason: {' '.join(empty)}"


@pytest.mark.parametrize("commit", WITH_ALL_FORMATS)
def test_generated_states_and_entries_set_every_field(commit: str, tmp_path: Path) -> None:
    open_archive(archive_of(commit), tmp_path)
    blobs, entries = (
        msgspec.msgpack.decode((tmp_path / LOCAL / one).read_bytes())
        for one in ("states", "entries")
    )
    states, level = list(map(decode_state, blobs)), RELEASED[commit].level
    assert _unset(level, states) == set()
    assert _unset(level, list(map(decode_entry, entries))) == set()
    assert list(map(encode_state, states)) == blobs


@pytest.mark.parametrize("commit", RELEASED)
def test_archive_has_files_of_each_format(commit: str, tmp_path: Path) -> None:
    open_archive(archive_of(commit), tmp_path)
    wanted = [pattern for pattern, level in FILES.items() if level <= RELEASED[commit].level]
    assert [one for one in wanted if not any(map(Path.is_file, tmp_path.glob(one)))] == []


@pytest.mark.parametrize("commit", WITH_ALL_FORMATS)
def test_checkpoints_have_each_addition(commit: str, tmp_path: Path) -> None:
    known = open_archive(archive_of(commit), tmp_path)
    for job, additions in IN_CHECKPOINTS.items():
        for name in (one for one, level in additions.items() if level <= RELEASED[commit].level):
            files = filter(Path.is_file, tmp_path.glob(f"*/store/{known.ended[job]}/**/*"))
            assert any(name.encode() in file.read_bytes() for file in files), (job, name)


@pytest.mark.slow
@pytest.mark.parametrize("commit", WITH_ALL_FORMATS)
def test_archive_has_checkpoints_of_each_strategy_and_compression(
    commit: str, tmp_path: Path
) -> None:
    known = open_archive(archive_of(commit), tmp_path)
    manifests = {
        name: msgspec.json.decode(file.read_bytes())
        for name, job_id in known.ended.items()
        for file in tmp_path.glob(f"*/store/{job_id}/**/manifest.json")
    }

    def released(field: str, values: Iterable[str]) -> set[str]:
        since = levels.VALUES[field]
        return {one for one in values if since.get(one, levels.FIRST) <= RELEASED[commit].level}

    stored = {one.get("strategy") for one in manifests.values()}
    assert stored >= released("distributed.strategy", STRATEGIES)
    for method in released("compression.method", METHODS) - {*CASTS}:  # casts have no state
        names = [one["name"] for one in manifests[method]["tensors"]]
        assert any(name.startswith("strategy.error.") for name in names), method
    assert b"strategy.error." in (tmp_path / LOCAL / "elastic-topk.safetensors").read_bytes()


@pytest.mark.parametrize("commit", RELEASED)
def test_archive_names_no_installation_or_registry(commit: str) -> None:
    content = lzma.decompress(archive_of(commit).read_bytes())
    assert re.findall(rb"site-packages|\.venv|/home/|/root/|/simple/", content) == []
