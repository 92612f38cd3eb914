"""How many learners there should be, and the way there."""

import pytest

from distroml.deploy.kubernetes.scaling import Bounds, Node, Plan, Stabilization, needed, plan
from distroml.model import NodeStatus

BOUNDS = Bounds(learner_slots=2, min_learners=1, max_learners=4, scale_down_delay_s=300)


def learner(ordinal, status="ALIVE", **fields):
    return Node(name=f"distroml-learner-{ordinal}", status=NodeStatus(status), slots=2, **fields)


@pytest.mark.parametrize(("slots", "learners"), [(0, 1), (7, 2), (8, 3), (100, 4)])
def test_learners_make_up_for_what_other_nodes_lack(slots, learners):
    nodes = [
        Node(name="gpu-1", status=NodeStatus.ALIVE, slots=3),
        Node(name="gpu-2", status=NodeStatus.LOST, slots=8),
        Node(name="gpu-3", status=NodeStatus.ALIVE, slots=8, unfit="no torch"),
        learner(0),
    ]
    assert needed(BOUNDS, 1, slots, nodes, set()) == learners


def test_a_busy_learner_stays_even_above_the_bound():
    assert needed(BOUNDS, 8, 1, [learner(5, "DRAINING", slots_used=1)], set()) == 6
    assert needed(BOUNDS, 8, 1, [learner(5)], {"distroml-learner-5"}) == 6


def test_learners_are_drained_before_they_go_and_get_work_when_they_return():
    assert plan(3, 1, [learner(0), learner(1)]) == Plan(3, drain=["distroml-learner-1"])
    drained = [learner(0), learner(1, "DRAINING"), learner(2, "LOST")]
    assert plan(3, 1, drained) == Plan(1)
    assert plan(1, 3, drained) == Plan(3, undrain=["distroml-learner-1"])
    assert plan(1, 1, [learner(0, "DRAINING", draining=True)]) == Plan(1)


def test_a_learner_stays_while_it_hands_over_its_files():
    nodes = [learner(1, "DRAINING", handing_over=True)]
    assert plan(2, 1, nodes) == Plan(2)
    assert plan(2, 3, nodes).replicas == 3


def test_scale_up_is_immediate_and_scale_down_delayed_even_after_a_restart():
    stabilization = Stabilization(300)
    needs = {0: 1, 10: 5, 200: 2, 311: 1, 501: 1}
    assert [stabilization.target(3, need, at) for at, need in needs.items()] == [3, 5, 5, 2, 1]


def test_learners_make_up_for_nodes_that_are_set_aside():
    aside = {"projects": ["*"]}
    nodes = [Node(name="gpu", status=NodeStatus.ALIVE, slots=8, set_aside=aside)]
    assert needed(BOUNDS, 1, 2, [*nodes, learner(0, set_aside=aside)], set()) == 2


@pytest.mark.parametrize("replicas", [2, 8])
def test_a_learner_that_has_become_a_voter_stays_or_is_brought_back(replicas):
    assert needed(BOUNDS, replicas, 0, [learner(5, "LOST", role="voter")], set()) == 6
