"""After a change in the number of ranks, the arenas have a snapshot of each size at the same step."""

from types import SimpleNamespace

import pytest

from distroml.launcher.state.retention import Committer
from distroml.launcher.state.writer import Writer
from distroml.runtime.checkpoint.kept.folder import StateFolder
from distroml.runtime.checkpoint.kept.format import Origin
from distroml.runtime.checkpoint.kept.lease import Lease
from distroml.runtime.script.inside.restore.rollback.arenas.arena import Arena
from distroml.runtime.script.worker.memory import listener
from distroml.runtime.script.worker.memory.writing import Destination
from tests.runtime.script.worker.memory.test_writing import Node


@pytest.mark.parametrize(
    ("own_ranks", "old", "new", "kept"),
    [
        ({0, 1}, ([0, 1, 2, 3], 4), ([0, 1], 2), 2),
        ({0, 1}, ([0, 1, 2, 3], 4), ([0], 2), 4),
        ({0, 1}, ([0, 1], 2), ([0, 1], 4), 2),
        ({2, 3}, ([0, 1], 2), ([2, 3], 4), 2),
    ],
)
def test_a_host_writes_the_newest_one_that_becomes_whole(own_ranks, old, new, kept, tmp_path):
    folder = StateFolder(str(tmp_path))
    held = [
        arena
        for generation, (ranks, count) in enumerate((old, new), 1)
        for arena in Node(ranks, 10, generation=generation, rank_count=count).arenas
    ]
    node = listener.Node(2, frozenset(own_ranks), [Arena(arena.descriptor) for arena in held])
    lease = Lease(folder.store, "run", print)
    to = Destination(folder, 1, Origin(version="0"))
    writer = Writer(
        to, committer := Committer(folder, lease, None), lambda written: None, others_s=0
    )
    writer.listener = SimpleNamespace(node=node, resumed=None)
    writer.write()
    writer.wait()
    committer.wait()
    lease.close()
    for arena in held:
        arena.close()
    assert [(state.name.step, state.rank_count) for state in folder.whole_states()] == [(10, kept)]
