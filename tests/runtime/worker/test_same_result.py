"""One worker, several, after a kill, after a resume: the same result, and that of a plain loop."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from distroml.model.reports import WorkerOutcome
from distroml.runtime.training.checkpointing.checkpointer import read_checkpoint
from distroml.runtime.training.state.values.seeding import seed_all
from distroml.spec import JobSpec, convert_spec
from tests.runtime.worker import trained_kinds
from tests.runtime.worker.agent_stub import AgentStub, StubWorker
from tests.runtime.worker.test_training import finished

STEPS, SAVED, DIES = 14, 6, 8
KINDS = [kind.__name__ for kind in trained_kinds.KINDS]


def spec_of(kind: str, workers: int) -> JobSpec:
    asks = getattr(trained_kinds, kind).asks
    knobs = {"batch_size": trained_kinds.SAMPLES, **asks.get("hyperparameters", {})}
    return convert_spec(
        {
            "entrypoint": f"trained_kinds:{kind}",
            "resources": {"workers": workers},
            "checkpointing": {"every_n_steps": SAVED},
            "steps": STEPS,
            **asks,
            "hyperparameters": knobs,
        }
    )


class OneProcess:
    """What a plain loop has in the place of ``Dist``."""

    rank, shard, samples = 0, 0, trained_kinds.SAMPLES
    step = 0

    def __init__(self, model: torch.nn.Module, workers: int) -> None:
        self._model, self.world_size = model, workers

    def backward(self, loss: Tensor, **metrics: Any) -> None:
        loss.backward()

    def clip(self, norm: float) -> Tensor:
        return torch.nn.utils.clip_grad_norm_(self._model.parameters(), norm)


def plain_loop(kind: str, workers: int) -> dict[str, Tensor]:
    """The weights after as many steps of nothing but torch."""
    adapter = getattr(trained_kinds, kind)()
    adapter.spec = spec_of(kind, 1)
    adapter.init_distributed(None)
    seed_all(0, "model")
    state = adapter.new_state()
    dist = OneProcess(state.model, workers)
    batch = adapter.build_dataset(adapter.spec)[:]
    for dist.step in range(STEPS):
        state, _ = adapter.step(state, tuple(part.clone() for part in batch), dist)
    return dict(state.model.state_dict())


def weights(agent: AgentStub, workers: list[StubWorker]) -> dict[str, Tensor]:
    """Return the weights of the final checkpoint."""
    _, blob = read_checkpoint(agent.store, agent.commit(workers, STEPS))
    return {
        name.removeprefix("model."): tensor
        for name, tensor in blob.tensors.items()
        if name.startswith("model.")
    }


def outcome_of(workers: list[StubWorker]) -> WorkerOutcome:
    outcome = finished(workers)[0].outcome
    assert outcome is not None
    return outcome


@functools.cache
def undisturbed(agent: AgentStub, kind: str, workers: int) -> list[StubWorker]:
    agent.env = {}
    return agent.run(spec_of(kind, workers))


@pytest.mark.integration("Plain")
@pytest.mark.parametrize("kind", KINDS)
def test_one_worker_and_several_learn_what_a_plain_loop_does(agent: AgentStub, kind: str) -> None:
    tolerance = getattr(trained_kinds, kind).tolerance
    for count in (1, 2):
        expected = plain_loop(kind, count)
        workers = undisturbed(agent, kind, count)
        outcome_of(workers)
        found = weights(agent, workers)
        for name, value in expected.items():
            if isinstance(value, Tensor) and not name.startswith("_orig_mod."):
                torch.testing.assert_close(
                    found[name].double() if value.is_floating_point() else found[name],
                    value.double() if value.is_floating_point() else value,
                    rtol=tolerance,
                    atol=tolerance,
                    msg=lambda text, name=name, count=count: f"{name}, {count} workers: {text}",
                )


@pytest.mark.integration("Plain")
@pytest.mark.parametrize("kind", KINDS)
def test_neither_a_kill_nor_a_resume_changes_a_bit(
    agent: AgentStub, tmp_path: Path, kind: str
) -> None:
    expected = outcome_of(undisturbed(agent, kind, 2))
    agent.env = {"FATE": str(tmp_path)}
    for scene in (killed, resumed):
        outcome = outcome_of(scene(agent, spec_of(kind, 2), tmp_path))
        assert outcome.state_digest == expected.state_digest, scene.__name__
        assert outcome.metrics == expected.metrics, scene.__name__


def killed(agent: AgentStub, spec: JobSpec, fate: Path) -> list[StubWorker]:
    """One of two workers dies; a new one takes the state from the other."""
    (fate / "go").touch()
    (fate / "1").write_text(str(DIES))
    run_id = agent.new_run()
    survivor, victim = agent.start(spec, run_id)
    agent.wait_exit([victim])
    agent.abort([survivor], 1)
    workers = agent.form(spec, run_id, [survivor, None], 2)
    agent.wait_exit(workers)
    return workers


def resumed(agent: AgentStub, spec: JobSpec, fate: Path) -> list[StubWorker]:
    """All workers die; new ones begin with the last checkpoint."""
    (fate / "go").unlink()
    for rank in range(2):
        (fate / str(rank)).write_text(str(DIES))
    run_id = agent.new_run()
    workers = agent.start(spec, run_id)
    agent.pump(lambda: all(worker.shards for worker in workers), "the checkpoint to be saved")
    (fate / "go").touch()
    agent.wait_exit(workers)
    checkpoint = agent.commit(workers, SAVED)
    return agent.run(spec, run_id=run_id, generation=2, checkpoint=checkpoint)
