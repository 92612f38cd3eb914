"""The places of ranks that recover in place, and the metrics that a newcomer repeats."""

import pytest

from distroml.runtime.control.messages import Join
from distroml.runtime.script.worker.progress.pipe import CaughtUp, Logged
from distroml.runtime.script.worker.progress.staying import as_script_sees
from distroml.runtime.script.worker.progress.tracker import ScriptProgress


def join_of(nodes: str, rank: int) -> Join:
    here = [one for one, node in enumerate(nodes) if node == nodes[rank]]
    return Join(
        generation=2,
        rank=rank,
        local_rank=here.index(rank),
        local_world_size=len(here),
        world_size=len(nodes),
        checkpoint=None,
        nodes=tuple(nodes),
        visible_gpus=tuple(f"GPU of {one}" for one in here),
    )


@pytest.mark.parametrize(
    ("nodes", "kept", "expected"),
    [
        ("aab", [None, None, None], [(0, 2), (1, 2), (0, 1)]),
        ("aab", [None, 1, 0], [(0, 2), (1, 2), (0, 1)]),
        ("bb", [None, 0], [(1, 2), (0, 2)]),
        ("ba", [None, 1], [(0, 1), (1, 2)]),
        ("bbb", [None, None, 1], [(0, 3), (2, 3), (1, 3)]),
    ],
)
def test_survivors_keep_their_local_ranks_and_newcomers_find_their_gpus(nodes, kept, expected):
    seen = [as_script_sees(join_of(nodes, rank), kept) for rank in range(len(nodes))]
    assert [(one.local_rank, one.local_world_size) for one in seen] == expected
    for one in seen:
        if kept[one.rank] is None:
            assert one.visible_gpus[one.local_rank] == f"GPU of {one.rank}"


def test_a_newcomer_reports_only_what_its_predecessor_has_not():
    before, progress = ScriptProgress(), ScriptProgress()
    before.apply_messages([Logged(7, "loss", 0.7)], 0.0)
    progress.continues(before, survived=False)
    progress.apply_messages(
        [Logged(7, "loss", 0.7), Logged(7, "accuracy", 0.5), Logged(8, "loss", 0.6)], 0.0
    )
    found = {one.step: one.values for one in progress.records(0.0)}
    assert found == {7: {"accuracy": 0.5}, 8: {"loss": 0.6}}


def test_a_newcomer_that_has_caught_up_may_log_earlier_steps():
    before, progress = ScriptProgress(), ScriptProgress()
    before.apply_messages([Logged(7, "score", 0.7)], 0.0)
    progress.continues(before, survived=False)
    on_its_way, repeated, late = (Logged(step, "score", 0.0) for step in (1, 7, 4))
    progress.apply_messages([on_its_way, CaughtUp(), repeated, late], 0.0)
    assert [one.step for one in progress.records(0.0)] == [4]
