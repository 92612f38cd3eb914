"""A state that is spread over ranks: saved in one layout, read in any other, and hashed as if it were whole."""

from __future__ import annotations

import json
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from distroml.errors import CorruptCheckpoint, DistroMLError
from distroml.model import Checkpoint
from distroml.runtime.checkpoint import commit, inspection
from distroml.runtime.checkpoint.commit import UnfitShards, recover, write_manifest
from distroml.runtime.checkpoint.export import write_plain
from distroml.runtime.checkpoint.format.manifest import decode_manifest
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.checkpoint.reader import read_manifest
from distroml.runtime.control.messages import Join
from distroml.runtime.storage.stores.file import FileStore
from distroml.runtime.training.checkpointing import checkpointer as snapshot
from distroml.runtime.training.checkpointing import portable_sha256
from distroml.runtime.training.checkpointing.checkpointer import (
    Checkpointer,
    read_checkpoint,
    read_regions,
    shapes_of,
)
from distroml.runtime.training.checkpointing.digest import state_digest
from distroml.runtime.training.recovery import sharded_digest
from distroml.runtime.training.recovery.sharded_digest import gathered_digest
from distroml.runtime.training.state.initialization import spilled
from distroml.runtime.training.state.train_state import StateBlob
from distroml.spec import Checkpointing, JobSpec
from tests.runtime.checkpoint.shards import CURSOR, JOB, RUN
from tests.runtime.worker.rank_threads import run_ranks

PIECES = 4
COMMON = StateBlob({"model.count": torch.tensor([3, 4])}, {"lr": 0.1})
TENSORS = {
    "model.weight": torch.arange(63.0 * 50).view(63, 50),
    "model.kernel[0]": torch.arange(30.0).view(2, 5, 3).bfloat16(),
    "model.row": torch.tensor([[1.0, 2.0]]),
    "model.empty": torch.zeros(5, 0),
    "optimizer.weight.exp_avg": -torch.arange(63.0 * 50).view(50, 63).t(),
    "optimizer.weight.step": torch.tensor(7.0),
    "strategy.mask": torch.arange(9) % 2 == 0,
}
WHOLE = StateBlob(COMMON.tensors | TENSORS, COMMON.values)
CUTS: dict[str, Callable[[Region, int], Region]] = {
    "rows": lambda whole, piece: whole.chunk(piece, PIECES),
    "columns": lambda whole, piece: whole.chunk(piece, PIECES, -1),
    "grid": lambda whole, piece: whole.chunk(piece // 2, 2).chunk(piece % 2, 2, -1),
    "replicas": lambda whole, piece: whole.chunk(piece % 2, 2),
}
Owned = list[list[StateBlob]]
"""The pieces of each rank."""


@pytest.fixture
def store(tmp_path: Path) -> FileStore:
    return FileStore(tmp_path)


def piece_of(cut: str, number: int, tensors: dict[str, torch.Tensor] = TENSORS) -> StateBlob:
    regions = {
        name: CUTS[cut](Region.whole(one.shape), number)
        for name, one in tensors.items()
        if one.dim()
    }
    parts = {
        name: one[regions[name].index] if one.dim() else one.clone()
        for name, one in tensors.items()
    }
    return StateBlob(parts, {}, regions)


def spread(cut: str, tensors: dict[str, torch.Tensor] = TENSORS) -> Owned:
    """Over three ranks, of which the first has no piece."""
    return [[piece_of(cut, number, tensors) for number in own] for own in ((), (0, 2, 3), (1,))]


def saved(
    store: FileStore,
    owned: Owned,
    common: StateBlob = COMMON,
    base: Checkpoint | None = None,
    **saving: Any,
) -> Checkpoint:
    spec, sent = JobSpec(checkpointing=Checkpointing(**saving)), []
    plan: Any = SimpleNamespace(job_id=JOB, run_id=RUN, spec=spec, store_for=lambda _: "shared")
    link: Any = SimpleNamespace(send=sent.append)
    step = base.step + 1 if base else 1
    for rank, pieces in enumerate(owned):
        join = Join(
            generation=1, rank=rank, local_rank=rank, world_size=len(owned), checkpoint=None
        )
        checkpointer = Checkpointer(plan, store, link, lambda: base)
        checkpointer.join(join)
        checkpointer.make_room(common, pieces)
        assert checkpointer.save_last(common, step, CURSOR, pieces=pieces) == step, sent
    shards = [message.shard for message in sent]
    return write_manifest(
        store, job_id=JOB, run_id=RUN, generation=1, shards=shards, committed_at=0.0
    )


def assert_same(found: dict[str, torch.Tensor], expected: dict[str, torch.Tensor]) -> None:
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.mark.integration
@pytest.mark.parametrize("compression", ["none", "zstd"])
@pytest.mark.parametrize("written", [*CUTS, "whole"])
def test_any_layout_reads_what_any_other_wrote(
    store: FileStore, written: str, compression: str
) -> None:
    state = ([[], []], WHOLE) if written == "whole" else (spread(written), COMMON)
    checkpoint = saved(store, *state, compression=compression)
    manifest, blob = read_checkpoint(store, checkpoint)
    assert manifest.format == (3 if written == "whole" else 4)
    assert_same(blob.tensors, WHOLE.tensors)
    assert (blob.values, blob.regions) == (COMMON.values, {})
    assert_same(shapes_of(manifest), {name: one.to("meta") for name, one in WHOLE.tensors.items()})
    for piece in (piece_of(cut, number) for cut in CUTS for number in range(PIECES)):
        read = read_regions(
            store, checkpoint, manifest, lambda name, _, of=piece.regions: of.get(name)
        )
        assert_same(read.tensors, {name: piece.tensors[name] for name in piece.regions})
        assert read.regions == {
            name: one for name, one in piece.regions.items() if not one.is_whole
        }


def test_files_of_a_state_without_pieces_have_nothing_new(store: FileStore) -> None:
    saved(store, [[], []], WHOLE)
    assert [b"regions" in store.read(path) for path in store.list("")] == [False] * 3


def test_a_reader_holds_one_stored_tensor_beside_its_regions(store: FileStore) -> None:
    tensor = torch.ones(256, 1024)
    checkpoint = saved(store, [[]], StateBlob({f"model.{at}": tensor for at in range(8)}, {}))
    manifest = read_manifest(store, checkpoint)
    tracemalloc.start()
    try:
        read_regions(store, checkpoint, manifest, lambda _, shape: Region.whole(shape).chunk(1, 8))
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert 2 * tensor.nbytes < peak_bytes < 3 * tensor.nbytes


def test_a_region_of_another_shape_is_refused(store: FileStore) -> None:
    checkpoint = saved(store, spread("rows"))
    with pytest.raises(DistroMLError, match=r"'model.count' has shape \[2\] in the checkpoint"):
        read_regions(
            store, checkpoint, read_manifest(store, checkpoint), lambda *_: Region.whole([9])
        )


@pytest.mark.parametrize("cut", CUTS)
def test_an_export_has_whole_tensors(store: FileStore, tmp_path: Path, cut: str) -> None:
    checkpoint = saved(store, spread(cut), compression="zstd")
    for everything in (False, True):
        target = tmp_path / f"{everything}.safetensors"
        assert (
            write_plain(store, checkpoint, target, everything=everything) == target.stat().st_size
        )
        names = [name for name in WHOLE.tensors if everything or name.startswith("model.")]
        assert_same(
            load_file(target), {name.removeprefix("model."): WHOLE.tensors[name] for name in names}
        )


@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_a_delta_has_only_the_regions_that_changed_whoever_owns_them_now(
    store: FileStore, compression: str
) -> None:
    first = saved(store, spread("rows"), delta=True, compression=compression)
    changed = {name: one.clone() for name, one in TENSORS.items()}
    changed["model.weight"][20, 3] = -1
    second = saved(
        store, spread("rows", changed)[:0:-1], base=first, delta=True, compression=compression
    )
    manifest, blob = read_checkpoint(store, second)
    assert [one.name for one in manifest.tensors if "/" not in one.file] == [
        "model.weight[16:32,0:50]"
    ]
    assert_same(blob.tensors, COMMON.tensors | changed)
    assert recover(store, second.directory) == second
    survey = inspection.survey(store, "local", thorough=True, stopped=lambda: False)
    assert [one.checkpoint for one in survey.found] == [first, second]


def test_a_changed_byte_of_any_region_is_noticed(store: FileStore, tmp_path: Path) -> None:
    checkpoint = saved(store, spread("grid"))
    for record in (one for one in read_manifest(store, checkpoint).tensors if one.length):
        path = tmp_path / checkpoint.directory / record.file
        good = path.read_bytes()
        bad = bytearray(good)
        bad[record.offset + record.length - 1] ^= 1
        path.write_bytes(bad)
        with pytest.raises(CorruptCheckpoint, match=record.file):
            read_checkpoint(store, checkpoint)
        assert any(one.problem for one in inspection.verify(store, checkpoint, [], lambda: False))
        path.write_bytes(good)


@pytest.mark.parametrize(
    ("last", "error"),
    [
        ([], "is missing"),
        ([piece_of("rows", 1), piece_of("columns", 1)], "overlap"),
        ([piece_of("rows", 1, TENSORS | {"strategy.mask": torch.ones(9)})], "about its type"),
        (
            [piece_of("rows", 1), piece_of("rows", 0, {"model.weight": torch.ones(63, 50)})],
            "differs between",
        ),
    ],
)
def test_pieces_that_do_not_add_up_are_not_committed(
    store: FileStore, last: list[StateBlob], error: str
) -> None:
    with pytest.raises(UnfitShards, match=error):
        saved(store, [*spread("rows")[:2], last], compression="zstd")


def test_pieces_of_one_rank_must_agree_on_what_they_share(store: FileStore) -> None:
    owned = spread("rows")
    owned[1][1].tensors["optimizer.weight.step"] += 1
    with pytest.raises(DistroMLError, match=r"differ in 'optimizer\.weight\.step'"):
        saved(store, owned)


def test_a_manifest_too_large_to_be_read_is_not_committed(
    store: FileStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(commit, "MAX_MANIFEST_BYTES", 1000)
    with pytest.raises(UnfitShards, match="the limit is 1000"):
        saved(store, spread("rows"))


@pytest.mark.parametrize(
    ("spoil", "error"),
    [
        (lambda told: told.update(format=3), "only there"),
        (lambda told: told.pop("regions"), "only there"),
        (lambda told: told["regions"].popitem(), "is missing 3 of its 9"),
        (lambda told: told["tensors"].pop(), "is not the region"),
        (
            lambda told: told["regions"]["strategy.mask[0:3]"].update(offsets=[3]),
            "is not the region",
        ),
    ],
)
def test_a_manifest_with_wrong_regions_is_refused(
    store: FileStore, spoil: Callable[[Any], object], error: str
) -> None:
    told = json.loads(store.read(f"{saved(store, spread('rows')).directory}/manifest.json"))
    spoil(told)
    with pytest.raises(ValueError, match=error):
        decode_manifest(json.dumps(told).encode())


@pytest.mark.integration
@pytest.mark.parametrize("large_bytes", [0, 2**20])
def test_the_gathered_digest_is_that_of_the_whole_state(large_bytes, monkeypatch) -> None:
    monkeypatch.setattr(sharded_digest, "GATHERED_BYTES", large_bytes)
    monkeypatch.setattr(sharded_digest, "MEETING_BYTES", large_bytes)
    expected = state_digest(WHOLE)
    found = run_ranks(
        3, lambda group: {gathered_digest(group, COMMON, spread(cut)[group.rank]) for cut in CUTS}
    )
    assert found == [{expected}] * 3
    pieces = [piece_of("grid", number) for number in range(PIECES)]
    assert run_ranks(1, lambda group: gathered_digest(group, COMMON, pieces)) == [expected]
    assert run_ranks(2, lambda group: gathered_digest(group, WHOLE, [])) == [expected] * 2


def test_a_rank_that_has_drifted_gets_another_digest() -> None:
    owned = spread("rows")
    owned[2][0].tensors["optimizer.weight.step"] += 1
    found = run_ranks(3, lambda group: gathered_digest(group, COMMON, owned[group.rank]))
    assert found[0] == found[1] != found[2]


@pytest.mark.integration
@pytest.mark.parametrize("is_portable", [True, False])
def test_parts_travel_for_the_digest_only_if_a_rank_cannot_continue_a_hash(
    is_portable, monkeypatch
) -> None:
    if not is_portable:
        monkeypatch.setattr(portable_sha256, "is_available", [True, False, True].pop)
    whole = torch.randint(256, (3 * 2**20 + 5,), dtype=torch.uint8)

    def sent_by(group):
        region = Region.whole(whole.shape).chunk(2 - group.rank, 3)
        piece = StateBlob({"model.weight": whole[region.index]}, {}, {"model.weight": region})
        digest = gathered_digest(group, StateBlob({}, {}), [piece])
        assert digest == state_digest(StateBlob({"model.weight": whole}, {}))
        return group.bytes_sent // 2**20

    assert run_ranks(3, sent_by) == ([0, 0, 0] if is_portable else [0, 1, 1])


def test_there_is_no_digest_without_all_pieces() -> None:
    with pytest.raises(DistroMLError, match=r"tensor 'model\.weight' is missing"):
        run_ranks(1, lambda group: gathered_digest(group, COMMON, [piece_of("rows", 0)]))


@pytest.mark.parametrize("disk", ["has room", "is full", "is gone"])
@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_what_the_buffer_has_no_room_for_is_saved_all_the_same(
    store: FileStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, compression: str, disk: str
) -> None:
    own_bytes, taken = 30_000, []

    def allocate(size_bytes: int) -> memoryview:
        taken.append(size_bytes)
        return memoryview(bytearray(size_bytes))

    monkeypatch.setattr(snapshot, "IN_MEMORY_BYTES", 0)
    monkeypatch.setattr(snapshot.own_memory, "private_bytes", lambda: own_bytes)
    monkeypatch.setattr("distroml.runtime.checkpoint.writer.allocate", allocate)
    monkeypatch.setattr(spilled, "allocate", allocate)
    monkeypatch.setattr(spilled, "_directory", str(tmp_path / ("gone" * (disk == "is gone"))))
    if disk == "is full":
        monkeypatch.setattr(spilled, "MAX_SHARE_OF_FREE", 0)
    owned = [[piece_of("columns", number) for number in range(PIECES)]]
    checkpoint = saved(store, owned, compression=compression)
    assert (sum(taken) <= own_bytes / 4) == (disk == "has room")
    assert_same(read_checkpoint(store, checkpoint)[1].tensors, WHOLE.tensors)


@pytest.mark.parametrize("scarce", [None, "on the host", "below the limit"])
def test_a_state_that_is_not_sharded_goes_to_the_disk_only_if_memory_is_scarce(
    store: FileStore, monkeypatch: pytest.MonkeyPatch, scarce: str | None
) -> None:
    size_bytes, on_disk = sum(one.nbytes for one in WHOLE.tensors.values()), []
    free = {"on the host": 2**40, "below the limit": 2**40, scarce: 4 * size_bytes}
    monkeypatch.setattr(snapshot, "IN_MEMORY_BYTES", 0)
    monkeypatch.setattr(snapshot.own_memory, "private_bytes", lambda: size_bytes)
    monkeypatch.setattr(snapshot, "meminfo", lambda: {"MemAvailable": free["on the host"]})
    monkeypatch.setattr(
        snapshot, "memory_in_use", lambda allowed: allowed.memory_bytes - free["below the limit"]
    )
    monkeypatch.setattr(
        snapshot, "spilled", lambda tensors: on_disk.extend(tensors) or spilled.spilled(tensors)
    )
    checkpoint = saved(store, [[], []], WHOLE)
    assert bool(on_disk) == bool(scarce)
    assert_same(read_checkpoint(store, checkpoint)[1].tensors, WHOLE.tensors)
