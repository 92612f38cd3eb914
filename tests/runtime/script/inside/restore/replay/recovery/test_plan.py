"""Which snapshot ranks resume from, and who sends what."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.model.layout.obstacles import GivenUp, Obstacle
from distroml.runtime.script.inside.restore.replay.recovery.plan import (
    Delivery,
    RankSummary,
    Resume,
    plan,
)

NEW = RankSummary(is_new=True)


def survivor(size: int = 2, **changes: Any) -> RankSummary:
    """By default it has completed the exchange of gradients after top 5, and holds the state of all ``size`` ranks."""
    results = ((("world", 0), 3), (("world", 4), 2), (("world", 5), 1))
    usual = {"step_boundary": 5, "kept_from": 4, "snapshots": (4, 5), "noted": (4, 5), "trained": 5}
    held = {"reach": (5, 1), "held": tuple((rank, (5, 1)) for rank in range(size))}
    return RankSummary(is_new=False, **{**usual, **held, "results": results, **changes})


def test_new_ranks_start_from_the_top() -> None:
    assert plan([NEW, NEW]) is None


@pytest.mark.parametrize(
    ("changes", "boundary"),
    [({}, 5), ({"trained": 4}, 4), ({"noted": (4,)}, 4), ({"trained": None}, 4)],
)
def test_a_newcomer_repeats_the_last_complete_exchange_of_gradients(
    changes: dict[str, Any], boundary: int
) -> None:
    decided = plan([NEW, survivor(**changes)])
    assert isinstance(decided, Resume)
    assert decided[:3] == (boundary, 1, [0])


def test_a_survivor_that_is_a_collective_behind_gets_its_result() -> None:
    ahead = survivor(3, results=((("world", 0), 3), (("world", 4), 2), (("world", 5), 2)))
    decided = plan([survivor(), NEW, ahead])
    assert isinstance(decided, Resume)
    assert decided.deliveries == [
        Delivery(0, [1], [("world", 0)]),
        Delivery(2, [0, 1], [("world", 5)]),
    ]


@pytest.mark.parametrize(
    ("standings", "reason"),
    [
        ([NEW, survivor(obstacle=Obstacle("it differs"))], "it differs"),
        (
            [NEW, survivor(step_boundary=1, kept_from=0, snapshots=(1,), noted=())],
            GivenUp.TOO_EARLY.reason,
        ),
        ([NEW, survivor(), survivor(kept_from=6, snapshots=())], "no rank has a complete"),
        ([NEW, survivor(), survivor(step_boundary=3, kept_from=2)], "no rank has a complete"),
        ([NEW, survivor(kept_from=5, snapshots=(5,), trained=0)], "no kept exchange"),
        ([NEW, survivor(held=((1, (5, 1)),))], "rank 0 was lost together with all ranks that held"),
        ([NEW, survivor(held=((0, (4, 2)), (1, (5, 1))))], "rank 0 was lost together"),
    ],
)
def test_ranks_restart_where_something_is_missing(
    standings: list[RankSummary], reason: str
) -> None:
    decided = plan(standings)
    assert isinstance(decided, Obstacle)
    assert decided.reason.startswith(reason)
