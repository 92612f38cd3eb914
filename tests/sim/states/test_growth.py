"""Only the owner's file calls grow with the hosts, and no faster than their number."""

import pytest

from tests.sim.states.costs import LAYOUTS, RACK, measure, table_of
from tests.sim.states.hosts import Host, Run, simulated
from tests.sim.states.test_saves import at_call

MAX_NAME_WRITES = 8


def is_commit(kind, path):
    return (kind, path) == ("write", "runs/saved.json")


@pytest.mark.parametrize(
    ("few", "many", "ranks"),
    [
        pytest.param(8, 64, 1, marks=pytest.mark.integration),
        pytest.param(64, 1024, 8, marks=[pytest.mark.slow, pytest.mark.timeout(1200)]),
    ],
)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_only_the_owners_calls_grow(layout, few, many, ranks):
    small, large = measure(few, layout, ranks), measure(many, layout, ranks)
    print(few, table_of(small), many, table_of(large), sep="\n")
    for phase, cost in large.items():
        assert cost.other <= 2 * small[phase].other, phase
        assert cost.owner <= 1.5 * many / few * small[phase].owner, phase
        assert cost.name_writes <= MAX_NAME_WRITES, phase
        assert cost.pack_writes <= 1, phase


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_a_thousand_hosts_lose_their_owner_at_each_stage_of_a_save():
    stages = {
        "its packs": lambda kind, path: path.startswith(".writers/"),
        "its rank files": lambda kind, path: kind == "write" and path.startswith("states/"),
        "the commit": is_commit,
        "the pruning": lambda kind, path: kind == "delete" and path.startswith("states/"),
    }
    with simulated(reads_in_a_row=32) as world:
        run = Run(world, 1024, 8, 1024, 16).all(Host.start).save(1).save(2)
        for step, stage in enumerate(stages, 3):
            owner = run.hosts[0]
            hit = at_call(owner, 0, owner.lose, stages[stage])
            run.save(step)
            assert hit
            assert world.folder.ledger.saved().step == step, stage
            run.recover()
        # The host with the copy of rank 0 is lost as it takes over.
        run.hosts[0].lose()
        buddy = run.hosts[512]
        hit = at_call(buddy, 0, buddy.lose, is_commit)
        run.save(7)
        assert hit
        world.clock.until(lambda: world.folder.ledger.saved().step == 7, "a third host has committed")  # fmt: skip
        assert run.recover().save(8).sound_steps() == [8, 7]
        for host in run.hosts[:RACK]:
            host.lose()
        (rival,) = Run(world, 1).all(Host.start).hosts
        assert "another run uses it" in rival.refusal[1]
