"""Real workers on the stand-in for GPUs, whose NCCL fails in the ways that users have reported."""

from __future__ import annotations

from unittest import mock

import pytest

from distroml.spec import JobSpec
from tests.runtime.training.strategies.harness import job, undisturbed
from tests.runtime.worker.agent_stub import AgentStub, StubWorker
from tests.standin import Fault

pytestmark = pytest.mark.slow

GPUS = {"gpus_per_worker": 1}


def start(agent: AgentStub, spec: JobSpec, *faults: Fault) -> list[StubWorker]:
    for fault in faults:
        agent.gpus.inject(fault)
    return agent.start(spec, agent.new_run())


def reasons_of(agent: AgentStub, ranks: list[StubWorker]) -> str:
    agent.pump(lambda: all(one.parked for one in ranks), "the ranks to park")
    return "\n".join(one.parked[0].reason for one in ranks)


def go_on(agent: AgentStub, spec: JobSpec, members: list[StubWorker | None]) -> None:
    """In a second generation, to the bits of an undisturbed run."""
    run_id = next(one for one in members if one).plan.run_id
    ranks = agent.form(spec, run_id, members, 2)
    agent.wait_exit(ranks)
    digests = {one.outcome.state_digest if one.outcome else one.failure for one in ranks}
    assert digests == {undisturbed(agent, spec).digest}


@pytest.mark.parametrize("fault", ["death-in-init", "death-at-first-message"])
def test_a_rank_that_dies_while_connecting_holds_up_no_survivor(
    gpu_agent: AgentStub, fault: Fault
) -> None:
    spec = job(workers=2, resources=GPUS)
    ranks = start(gpu_agent, spec, fault)
    gpu_agent.pump(lambda: any(one.exit_status for one in ranks), "a rank to die")
    members = [None if one.exit_status else one for one in ranks]
    survivors = [one for one in members if one]
    gpu_agent.abort(survivors, 1)
    reasons_of(gpu_agent, survivors)
    go_on(gpu_agent, spec, members)


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("link-fails", "the link between the GPUs of generation 1 failed: COMM_ERROR"),
        ("send-raises", "unhandled system error"),
        ("bit-flips", "other bytes than rank 0 sent"),
    ],
)
def test_an_error_of_the_link_ends_the_generation_and_no_rank(
    gpu_agent: AgentStub, fault: Fault, reason: str
) -> None:
    spec = job(workers=2, resources=GPUS)
    ranks = start(gpu_agent, spec, fault)
    gpu_agent.pump(lambda: any(one.parked for one in ranks), "a rank to notice by itself")
    gpu_agent.abort(ranks, 1)
    assert reason in reasons_of(gpu_agent, ranks)
    go_on(gpu_agent, spec, list(ranks))


@pytest.mark.parametrize(
    ("strategy", "adapter"),
    [
        ("data_parallel", "Cutting"),
        ("zero", "Cutting"),
        ("local_sgd", "Cutting"),
        ("data_parallel", "CuttingOwnCall"),
    ],
)
def test_the_garbage_that_an_aborted_rank_passes_on_gets_into_no_state(
    gpu_agent: AgentStub, strategy: str, adapter: str
) -> None:
    entrypoint = f"tests.runtime.training.communication.backends.faulty:{adapter}"
    spec = job(strategy, 2, resources=GPUS, entrypoint=entrypoint)
    with mock.patch.object(gpu_agent, "env", {"CUT": "1"}):
        ranks = start(gpu_agent, spec)
    gpu_agent.pump(
        lambda: (
            any(one.parked for one in ranks) and all(one.parked or one.waiting_s for one in ranks)
        ),
        "one rank to abort, and the other to go as far as it can",
    )
    gpu_agent.abort(ranks, 1)
    reasons_of(gpu_agent, ranks)
    go_on(gpu_agent, spec, list(ranks))


def test_a_host_gets_only_so_far_ahead_of_a_stuck_exchange(gpu_agent: AgentStub) -> None:
    entrypoint = "tests.runtime.training.communication.backends.faulty:Hasty"
    hasty, idler = start(gpu_agent, job(workers=2, resources=GPUS, entrypoint=entrypoint))
    gpu_agent.pump(lambda: bool(hasty.phases), "rank 0 to begin")
    gpu_agent.wait_for_log(hasty, "is far ahead")
    gpu_agent.pump(lambda: hasty.waiting_s > 0, "rank 0 to say that it waits")
    gpu_agent.kill(idler)
    gpu_agent.abort([hasty], 1)
    reasons_of(gpu_agent, [hasty])
    gpu_agent.kill(hasty)


def stuck_in_a_read(agent: AgentStub) -> list[StubWorker]:
    """Rank 0 reads the result of an exchange, to which rank 1 does not come."""
    entrypoint = "tests.runtime.training.communication.backends.faulty:Stuck"
    ranks = start(agent, job(workers=2, resources=GPUS, entrypoint=entrypoint))
    agent.pump(lambda: bool(ranks[0].phases), "rank 0 to begin")
    agent.wait_for_log(ranks[0], "reads")
    return ranks


def test_only_a_rank_whose_gpu_waits_for_another_says_so(gpu_agent: AgentStub) -> None:
    reader, idler = stuck_in_a_read(gpu_agent)
    gpu_agent.pump(lambda: reader.waiting_s > 0, "rank 0 to say that it waits")
    assert idler.waiting_s == 0
    gpu_agent.kill(reader, idler)


def test_a_survivor_that_cannot_abort_makes_way_for_another(gpu_agent: AgentStub) -> None:
    reader, idler = stuck_in_a_read(gpu_agent)
    gpu_agent.gpus.inject("abort-hangs")
    gpu_agent.kill(idler)
    gpu_agent.abort([reader], 1)
    gpu_agent.wait_exit([reader, idler])
    assert reader.failure.collateral
    assert "did not end its exchanges" in reader.failure.error
    assert not reader.parked
