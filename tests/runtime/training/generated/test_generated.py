"""Generated jobs end as a plain loop does, or are refused for a part that they have; and the judge notices when they do not."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from msgspec.structs import replace

from distroml.runtime.training.health.audits.sampling import next_audited
from distroml.spec.health import AUDIT_EVERY_N_STEPS
from distroml.spec.strategies import STRATEGIES
from tests.compat.versions import need_package
from tests.runtime.training.generated import fallbacks, memories, plain, refusals, trial
from tests.runtime.training.generated.campaign import figures_of, shrunk, told
from tests.runtime.training.generated.data import VOCABULARY
from tests.runtime.training.generated.drawing import draw, is_sound
from tests.runtime.training.generated.job import ARITHMETICS, Death, Job, job_of
from tests.runtime.training.generated.order import SEED
from tests.runtime.training.generated.refusals import cause_of
from tests.runtime.training.generated.runner import TODAY, Runner
from tests.runtime.training.generated.trial import try_job
from tests.suite.scratch import scratch_directory

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")
SEEDS = range(10)
ONCE_WRONG = {
    "refusal": (Job(blocks=("centred",), spelling="decorator"), "DistroMLError: "),
    "alarm": (Job(memory="carried"), "false alarm"),
    "plain_loop": (Job(memory="reduced_counter", home="buffer"), "weights not as the plain loop"),
    "spelling": (
        Job(blocks=("samples_seen",), packaging="bytecode"),
        "not as when plainly spelled",
    ),
    "checks": (
        Job(overflows=True, memory="ramp", home="global", checks_off=True),
        "not the same bits with checks off",
    ),
    "kill": (
        Job(memory="ramp", home="helper_in_dict", own_step=True, kill=Death(1, 2)),
        "not the same bits after a kill",
    ),
}
"""Jobs that release d87c5ace got wrong, with the beginning of the fault's kind."""


def _runner(tested: str) -> Iterator[Runner]:
    for release in ARITHMETICS:
        need_package(release)
    with scratch_directory() as directory:
        made = Runner(Path(directory), tested)
        yield made
        made.close()


@pytest.fixture(scope="module")
def runner() -> Iterator[Runner]:
    yield from _runner(TODAY)


@pytest.fixture(scope="module")
def faulty_runner() -> Iterator[Runner]:
    yield from _runner("d87c5ace")


@pytest.mark.integration
@pytest.mark.timeout(600)
def test_generated_jobs_satisfy_their_oracles(runner: Runner) -> None:
    jobs = [draw(seed) for seed in SEEDS]
    # So few seeds do not draw every release.
    compared = next(job for job in jobs if job.release)
    undrawn = [one for one in ARITHMETICS if all(job.release != one for job in jobs)]
    jobs += [replace(compared, release=release) for release in undrawn]
    verdicts = [try_job(runner, job) for job in jobs]
    if faults := [told(one) for one in verdicts if one.outcome == "fault"]:
        pytest.fail("\n\n".join(faults), pytrace=False)
    # Refusing everything would pass the above.
    figures = figures_of(verdicts)
    assert figures["right: as the plain loop"] >= len(SEEDS) / 2, figures
    assert figures["passed: the same bits after a kill"] >= 2, figures
    assert figures["passed: the same bits with checks off"], figures
    assert figures["passed: as when plainly spelled"], figures
    assert all(figures[f"passed: the bits of {one}"] for one in ARITHMETICS), figures


@pytest.mark.slow
@pytest.mark.parametrize("oracle", ONCE_WRONG)
def test_an_oracle_finds_the_fault_of_a_release_and_none_today(
    runner: Runner, faulty_runner: Runner, oracle: str
) -> None:
    job, kind = ONCE_WRONG[oracle]
    then, now = try_job(faulty_runner, job), try_job(runner, job)
    assert (then.outcome, then.kind[: len(kind)]) == ("fault", kind), told(then)
    assert now.outcome != "fault", told(now)


@pytest.mark.slow
def test_a_listed_refusal_is_a_fault_if_an_earlier_release_was_right(
    faulty_runner: Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    listed = refusals.Refusal("no rule", "depends on the samples", lambda job: True)
    monkeypatch.setattr(refusals, "REFUSALS", (listed,))
    verdict = try_job(
        faulty_runner, Job(strategy="zero", blocks=("centred",), spelling="decorator")
    )
    assert verdict.kind == "refused (no rule), but right under 39b54a0f", told(verdict)


@pytest.mark.slow
@pytest.mark.parametrize("release", ARITHMETICS)
def test_a_paused_job_has_the_bits_of_a_release_only_with_its_arithmetic(
    runner: Runner, release: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = Job(release=release, paused=True, targets="uneven", blocks=("samples_seen",))
    verdict = try_job(runner, job)
    assert verdict.passed == (f"the bits of {release}",), told(verdict)
    monkeypatch.setattr(trial, "ARITHMETICS", dict.fromkeys(ARITHMETICS, 1) | {"39b54a0f": 2})
    assert try_job(runner, job).kind == f"not the bits of {release}"


@pytest.mark.slow
def test_a_difference_is_found_and_shrunk_to_its_cause(
    runner: Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    network = plain.network
    monkeypatch.setattr(
        plain, "network", lambda job, **how: network(replace(job, traits=()), **how)
    )
    job = Job(blocks=("gated",), traits=("scaling_hook",), optimizer="nesterov")
    verdict = shrunk(try_job(runner, job), partial(try_job, runner))
    assert (verdict.outcome, verdict.kind) == ("fault", "weights not as the plain loop")
    assert verdict.job == Job(traits=("scaling_hook",))


@pytest.mark.slow
def test_a_stale_worker_without_samples_in_the_last_step_keeps_its_counts(runner: Runner) -> None:
    job = Job(
        strategy="parameter_server",
        options={"max_staleness": 1},
        blocks=("samples_seen",),
        samples=13,
    )
    verdict = try_job(runner, job)
    assert verdict.outcome == "right", told(verdict)


@pytest.mark.slow
def test_a_mesh_that_has_shrunk_keeps_what_its_layers_count(runner: Runner) -> None:
    job = Job(strategy="tensor", blocks=("tally_in_dict",), kill=Death(0, 1, replace=False))
    verdict = try_job(runner, job)
    assert "the same bits after a kill" in verdict.passed, told(verdict)


def test_a_refusal_counts_only_for_a_job_that_has_the_part() -> None:
    error = "DistroMLError: The gradient of 'tokens.weight' is sparse, so it cannot be sharded."
    sparse = Job(strategy="fsdp", traits=("sparse",))
    assert cause_of(sparse, error) == "sparse gradients"
    assert cause_of(Job(strategy="fsdp"), error) is None
    assert cause_of(sparse, error.replace("DistroMLError", "RuntimeError")) is None


def test_no_refusal_is_fair_to_what_ddp_runs() -> None:
    error = "DistroMLError: The step changes parameters before dist.backward."
    assert cause_of(Job(strategy="fsdp", blocks=("momentum",)), error)
    assert cause_of(Job(blocks=("momentum",)), error) is None


def test_a_warning_covers_only_what_the_named_variable_can_change() -> None:
    job = Job(blocks=("queue", "centred"), memory="carried")
    wrong = ["'blocks.1.kept' is off", "'head.weight' is off"]
    assert fallbacks.unexplained(job, wrong, ["'self.memory' has no rule"]) == wrong
    assert fallbacks.unexplained(job, wrong, ["'blocks.1.kept' has no rule"]) == wrong[1:]
    assert fallbacks.unexplained(job, wrong, ["'blocks.2.kept' has no rule"]) == []


@pytest.mark.parametrize("memory", memories.MEMORIES)
def test_a_memory_acts_alike_in_every_home_and_its_loss_shows(memory: str) -> None:
    scores = torch.randn(3, 4, 2, VOCABULARY, generator=torch.Generator().manual_seed(0))

    def last_scores(home: str, steps: torch.Tensor) -> torch.Tensor:
        model, alone = torch.nn.Module(), SimpleNamespace(world_size=1)
        state = memories.remembering(memory, home, model)
        return [state.recall(model, torch.ones(4, 2), one, alone) for one in steps][-1]

    expected = last_scores("attribute", scores)
    homes = [home for home in memories.HOMES if is_sound(Job(memory=memory, home=home))]
    assert all(last_scores(home, scores).equal(expected) for home in homes)
    assert not last_scores("attribute", scores[2:]).allclose(expected)


def test_the_default_audit_falls_within_every_job() -> None:
    assert 1 < next_audited(1, AUDIT_EVERY_N_STEPS, SEED) < Job().steps


def test_seeds_give_sound_jobs_of_all_strategies_that_can_be_replayed() -> None:
    jobs = [draw(seed) for seed in range(500)]
    assert {job.strategy for job in jobs} == set(STRATEGIES)
    assert all(is_sound(job) and job_of(job.text()) == job for job in jobs)
    assert jobs[7] == draw(7)
