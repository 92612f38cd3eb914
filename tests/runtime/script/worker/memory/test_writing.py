"""Snapshots go from real arenas to a state directory and back, without ranks or torch."""

import contextlib
import hashlib
import secrets

import pytest

from distroml.errors import CorruptCheckpoint, StoreError
from distroml.runtime.checkpoint.kept import format
from distroml.runtime.checkpoint.kept.folder import StateFolder
from distroml.runtime.checkpoint.kept.format import Origin
from distroml.runtime.script.inside.restore.rollback import plans
from distroml.runtime.script.inside.restore.rollback.arenas.arena import Arena
from distroml.runtime.script.inside.restore.rollback.plans import Holding, Label, Offer
from distroml.runtime.script.worker.memory import writing
from distroml.runtime.script.worker.memory.writing import Destination, Dropped
from tests.runtime.storage.stores.conftest import aws, s3_server  # noqa: F401
from tests.runtime.storage.stores.object_server import BUCKET

LARGE = format.SMALL_BYTES


def digest_of(data):
    return hashlib.sha256(data).digest()[:16]


def blobs_of(rank, step, frozen=0):
    """Return an outline, a small blob of the rank's own, and large ones that all ranks share."""
    shared = [f"{step * (index >= frozen)}.{index}".encode().ljust(LARGE) for index in range(12)]
    blobs = [f"outline {rank} {step}".encode(), f"buffer {rank}".encode(), *shared]
    return {digest_of(blob): blob for blob in blobs}


class Node:
    """The arenas of some of four ranks, which hold one snapshot."""

    def __init__(self, ranks, step, frozen=0, generation=1, rank_count=4):
        self.ranks, self.label = ranks, Label(generation, step, step, rank_count, 0)
        blobs = [blobs_of(rank, step, frozen) for rank in ranks]
        offers = [Offer({key: len(blob) for key, blob in own.items()}) for own in blobs]
        self.arenas = [Arena.create() for _ in ranks]
        for arena, own, pieces in zip(
            self.arenas, blobs, plans.share_out(ranks, offers), strict=True
        ):
            for key in (keys := set(plans.sizes_in(pieces))):
                arena.allocate(key, len(own[key]))[:] = own[key]
            arena.record(self.label, Holding(keys, pieces))

    def write(self, folder, check=lambda: None):
        to = Destination(
            folder, 1, Origin(version="0"), check, max(folder.whole_states(), default=None)
        )
        with contextlib.ExitStack() as stack:
            readers = [Arena(arena.descriptor) for arena in self.arenas]
            for arena in self.arenas:
                stack.callback(arena.close)
            writing.write(to, readers, self.label, range(4))


def read(folder, state, rank):
    file = folder.open(state, rank)
    targets = {blob.digest: memoryview(bytearray(blob.size_bytes)) for blob in file.header.blobs}
    folder.read_into(file, targets)
    return {key: bytes(target) for key, target in targets.items()}


def packed_bytes(folder):
    return sum(map(folder.store.size, folder.store.list(format.PACKS)))


def keep(folder, step, frozen=0):
    Node([0, 1, 2, 3], step, frozen).write(folder)
    folder.prune()


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(format, "PACK_BYTES", 4 * LARGE)
    return StateFolder(str(tmp_path))


@pytest.fixture
def bucket(s3_server, aws):  # noqa: F811
    return StateFolder(f"s3://{BUCKET}/{secrets.token_hex(8)}?endpoint={s3_server}")


@pytest.mark.parametrize("place", ["folder", pytest.param("bucket", marks=pytest.mark.slow)])
def test_a_state_is_whole_once_all_nodes_have_written_and_holds_shared_blobs_once(request, place):
    folder = request.getfixturevalue(place)
    Node([0, 1], 5).write(folder)
    assert [state.missing for state in folder.states()] == [[2, 3]]
    Node([2, 3], 5).write(folder)
    (state,) = folder.whole_states()
    assert all(read(folder, state, rank) == blobs_of(rank, 5) for rank in range(4))
    assert packed_bytes(folder) == 12 * LARGE


def test_two_states_stay_and_frozen_weights_are_written_once(folder, monkeypatch):
    monkeypatch.setattr(format, "PACK_BYTES", 100 * LARGE)
    for step in (1, 2, 3, 4):
        keep(folder, step, frozen=11)
    assert [state.name.step for state in folder.states()] == [4, 3]
    assert all(
        read(folder, state, 3) == blobs_of(3, state.name.step, 11) for state in folder.states()
    )
    assert packed_bytes(folder) == 14 * LARGE


def test_the_state_with_the_most_steps_outlasts_a_run_that_began_again():
    names = [format.StateName(run, 1, 1, step) for run, step in ((4, 3), (3, 2), (2, 1), (1, 90))]
    states = [format.State(name, 1, []) for name in names]
    assert format.superseded(states) == [states[2]]


def test_a_write_that_stops_before_any_of_its_files_leaves_the_earlier_state_whole(folder):
    keep(folder, 1)
    for step in range(2, 100):
        allowed = iter(range(step - 2))

        def check(allowed=allowed):
            if next(allowed, None) is None:
                raise StoreError("It dies here.")

        with contextlib.suppress(StoreError):
            Node([0, 1, 2, 3], step).write(folder, check)
            break
        folder.prune()
        (state,) = folder.whole_states()
        assert read(folder, state, 0) == blobs_of(0, 1)
    folder.prune()
    assert step > 6
    assert packed_bytes(folder) == 2 * 12 * LARGE


def test_a_snapshot_that_is_dropped_during_the_write_is_not_published(folder):
    node = Node([0, 1, 2, 3], 1)
    with pytest.raises(Dropped):
        node.write(folder, node.arenas[0].retain)
    assert not folder.states()


def test_damage_and_later_formats_are_told_apart(folder, tmp_path):
    keep(folder, 1)
    (state,), files = folder.states(), sorted(tmp_path.glob("states/*/*"))
    files[0].write_bytes(files[0].read_bytes()[:100])
    with pytest.raises(CorruptCheckpoint, match="checksum"):
        folder.open(state, 0)
    files[1].write_bytes(files[1].read_bytes().replace(b"DMLSTATE\1", b"DMLSTATE\2"))
    with pytest.raises(StoreError, match="upgrade DistroML"):
        folder.open(state, 1)
