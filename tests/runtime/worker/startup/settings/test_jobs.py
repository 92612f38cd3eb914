"""Real workers continue a job with other settings: under each strategy, with kills, and from the checkpoints of releases."""

from __future__ import annotations

import math
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.compat.versions import package_at
from tests.runtime.training.generated.job import ARITHMETICS
from tests.runtime.training.strategies.harness import ALL, Kill, job, play, undisturbed
from tests.runtime.worker.agent_stub import AgentStub
from tests.runtime.worker.startup.settings.runs import ADAPTERS, changed, continued
from tests.suite.scratch import scratch_directory

STRATEGIES: dict[str, dict[str, Any]] = {
    **{name: {"strategy": name} for name in ("data_parallel", "zero", "fsdp", "pipeline", "tensor", "parameter_server")},
    **{name: {"strategy": name, "distributed": {"sync_every_n_steps": 1}} for name in ("local_sgd", "diloco")},
    "hsdp": {"strategy": "hsdp"},
    "hybrid": {"strategy": "hybrid", "distributed": {"mesh": {"shard": 2}}},
    "topk": {"compression": "topk"},
}  # fmt: skip
LOWER = {"steps": 12, "hyperparameters.lr": 1e-4}


@pytest.mark.integration("fsdp-adamw")
@pytest.mark.parametrize("optimizer", ["adamw", "sgd"])
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_change_counts_from_the_first_step_and_survives_kills(
    agent: AgentStub, strategy: str, optimizer: str
) -> None:
    own = {"entrypoint": f"{ADAPTERS}:Scheduled", "model_options": {"schedule": "cosine"}}
    spec = job(workers=2, steps=2, **own, **STRATEGIES[strategy])
    first = undisturbed(agent, spec)
    spec = changed(spec, LOWER | {"hyperparameters.optimizer": optimizer})
    calm = continued(agent, first, spec)
    rates = {
        step + 1: 1e-5 + 9e-5 * (1 + math.cos(math.pi * step / 12)) / 2 for step in range(2, 12)
    }
    assert calm.ranks[0].series("lr") == pytest.approx(rates)
    early = continued(agent, first, spec, Kill(ALL, step=3), Kill(0, step=4))
    late = continued(agent, first, spec, Kill(ALL, step=8))
    assert (early.sources[0], late.sources[0]) == ("checkpoint of step 2", "checkpoint of step 5")
    assert early.digest == late.digest == calm.digest


@pytest.mark.slow
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_the_updates_use_the_new_rate_and_no_change_keeps_the_bits(
    agent: AgentStub, strategy: str
) -> None:
    spec = job(workers=2, steps=2, **STRATEGIES[strategy])
    first, longer = play(agent, spec), changed(spec, {"steps": 3})
    same = continued(agent, first, longer)
    assert same.digest == play(agent, longer).digest
    halted = continued(agent, first, changed(longer, {"hyperparameters.lr": 1e-30}))
    assert halted.digest != same.digest
    if strategy != "diloco":  # whose outer momentum moves on
        assert halted.outcome.metrics["eval_loss"] == first.outcome.metrics["eval_loss"]


@pytest.mark.slow
def test_survivors_that_go_back_to_the_other_jobs_checkpoint_change_it_once(
    agent: AgentStub,
) -> None:
    own = {"entrypoint": f"{ADAPTERS}:Scheduled", "model_options": {"schedule": "plateau"}}
    spec = job("fsdp", 2, steps=5, distributed={"copies": 1}, **own)
    first, spec = play(agent, spec), changed(spec, LOWER)
    calm, struck = continued(agent, first, spec), continued(agent, first, spec, Kill(1, step=8))
    assert calm.ranks[0].series("lr")[6] == 1e-4 / 4
    assert (struck.sources, struck.digest) == (["checkpoint of step 5"], calm.digest)


@pytest.mark.slow
def test_a_lower_rate_rescues_a_run_that_diverges(agent: AgentStub) -> None:
    spec = job(workers=1, steps=1, hyperparameters={"optimizer": "sgd", "lr": 1, "weight_decay": 5})
    first, longer = play(agent, spec), {"steps": 40}
    assert continued(agent, first, changed(spec, longer)).outcome.not_finite_step
    assert continued(agent, first, changed(spec, LOWER | longer)).outcome.not_finite_step is None


@pytest.mark.integration
def test_a_job_that_trains_no_step_says_so(agent: AgentStub) -> None:
    spec = job(workers=1, steps=None)
    first = play(agent, spec)
    assert not first.outcome.ended_early
    reason = continued(agent, first, spec).outcome.ended_early
    assert reason.startswith("trained no step: hyperparameters.epochs counts from the start")
    skipping = play(agent, job(workers=1, health={"skip_steps": [[1, 12]]}))
    assert "trained no step: all of its steps were skipped" in skipping.outcome.ended_early


@pytest.mark.slow
@pytest.mark.parametrize("release", ARITHMETICS)
def test_a_checkpoint_of_a_release_takes_changes(
    agent: AgentStub, release: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = job(workers=1, steps=4)
    with (
        scratch_directory() as folder,
        closing(AgentStub(Path(folder), release=package_at(release))) as earlier,
    ):
        earlier.arithmetic = ARITHMETICS[release]
        old = play(earlier, spec, has_tripwire=False)
        shutil.copytree(earlier.store_dir, agent.store_dir, dirs_exist_ok=True)
    new = play(agent, spec)
    for change in ({"steps": 12}, LOWER, LOWER | {"hyperparameters.optimizer": "sgd"}):
        after_old, after_new = (
            continued(agent, first, changed(spec, change)) for first in (old, new)
        )
        assert after_old.digest == after_new.digest
    # A job that began under that release may load the checkpoint again after an upgrade.
    monkeypatch.setattr(agent, "arithmetic", ARITHMETICS[release])
    rate = 1e-4 if ARITHMETICS[release] >= 4 else 1e-3  # earlier versions keep the saved settings
    assert continued(agent, old, changed(spec, LOWER)).ranks[0].series("lr")[5] == rate
