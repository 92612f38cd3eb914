"""On real workers, what is derived from the first weights is right under each strategy, from each start and after a kill."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
import safetensors.torch
import torch
from torch import Tensor

from distroml.model import Checkpoint
from distroml.runtime.control.messages import Join
from distroml.runtime.training.checkpointing.checkpointer import read_checkpoint
from distroml.spec import JobSpec
from tests.runtime.training.strategies import deriving_adapters
from tests.runtime.training.strategies.deriving_adapters import SAMPLES, Anchored, network
from tests.runtime.training.strategies.harness import ALL, Kill, RankFailed, job, play, undisturbed
from tests.runtime.worker.agent_stub import AgentStub

pytestmark = pytest.mark.slow
STEPS = 8


def job_of(strategy: str, adapter: str, options: dict[str, Any], **fields: Any) -> JobSpec:
    fields = {"steps": STEPS, "hyperparameters": {"batch_size": SAMPLES}, "workers": 2} | fields
    entrypoint = f"{deriving_adapters.__name__}:{adapter}"
    return job(strategy, entrypoint=entrypoint, model_options=options, **fields)


def tensors_in(agent: AgentStub, checkpoint: Checkpoint | None, prefix: str) -> dict[str, Tensor]:
    assert checkpoint is not None
    tensors = read_checkpoint(agent.store, checkpoint)[1].tensors
    return {at.removeprefix(prefix): one for at, one in tensors.items() if at.startswith(prefix)}


def of_another_job(agent: AgentStub, checkpoint: Checkpoint | None) -> Checkpoint:
    assert checkpoint is not None
    directory = f"other-{checkpoint.directory}"
    shutil.copytree(
        agent.store_dir / checkpoint.directory, agent.store_dir / directory, dirs_exist_ok=True
    )
    return msgspec.structs.replace(checkpoint, directory=directory)


def plain_loop(first: dict[str, Tensor], steps: int = STEPS) -> dict[str, Tensor]:
    adapter = Anchored()
    adapter.spec = spec = job_of("data_parallel", "Anchored", {"copied_in": "build_optimizer"})
    model = adapter.build_model(spec)
    model.load_state_dict(first)
    optimizer = adapter.build_optimizer(spec, model)
    batch = adapter.collate(list(adapter.build_dataset(spec)))
    for _ in range(steps):
        optimizer.zero_grad()
        adapter.loss(model(batch[0]), batch).backward()
        optimizer.step()
    return model.state_dict()


@pytest.fixture
def file(tmp_path: Path) -> Path:
    torch.manual_seed(7)
    safetensors.torch.save_file(network().state_dict(), tmp_path / "first.safetensors")
    return tmp_path / "first.safetensors"


@pytest.mark.integration("fsdp-set_up")
@pytest.mark.parametrize(
    ("strategy", "copied_in"),
    [
        ("fsdp", "set_up"),
        ("zero", "build_optimizer"),
        ("pipeline", "build_model"),
        ("parameter_server", "build_model"),
    ],
)
def test_copies_and_masters_begin_with_the_file(
    agent: AgentStub, file: Path, strategy: str, copied_in: str
) -> None:
    options = {"copied_in": copied_in, "device": "meta", "wrapped": True}
    spec = job_of(strategy, "Anchored", options, init_from={"file": str(file)})
    played = play(agent, spec, Kill(1, step=3))
    expected = plain_loop(safetensors.torch.load_file(file))
    torch.testing.assert_close(tensors_in(agent, played.checkpoint, "model."), expected)


def test_a_job_that_goes_on_has_the_copies_without_the_file(agent: AgentStub, file: Path) -> None:
    options = {"copied_in": "build_model"}
    begun = play(agent, job_of("zero", "Anchored", options, init_from={"file": str(file)}, steps=3))
    spec = job_of("data_parallel", "Anchored", options, init_from={"job": "other"})
    played = play(agent, spec, checkpoint=of_another_job(agent, begun.checkpoint))
    expected = plain_loop(safetensors.torch.load_file(file))
    torch.testing.assert_close(tensors_in(agent, played.checkpoint, "model."), expected)


@pytest.mark.parametrize(
    ("strategy", "device", "as_spares"), [("data_parallel", "cpu", True), ("fsdp", "meta", False)]
)
def test_model_copies_start_with_the_weights_of_another_job(
    agent: AgentStub, monkeypatch: pytest.MonkeyPatch, strategy: str, device: str, as_spares: bool
) -> None:
    other = undisturbed(agent, job_of("zero", "Plain", {}, steps=1))
    first = of_another_job(agent, other.checkpoint)
    spawn, send = agent.spawn, agent.send

    def marked(join: Join) -> Join:
        return msgspec.structs.replace(join, weights_only=join.checkpoint == first)

    def spawn_marked(plan: Any) -> Any:
        join = marked(plan.join)
        worker = spawn(msgspec.structs.replace(plan, join=None if as_spares else join))
        if as_spares:
            worker.generation, worker.rank = join.generation, join.rank
            send(worker, join)
        return worker

    monkeypatch.setattr(agent, "spawn", spawn_marked)
    options = {"copied_in": "build_model", "device": device}
    spec = job_of(strategy, "Anchored", options, init_from={"job": "other", "weights_only": True})
    # The new workers begin with the job's own checkpoint, and never see the other one.
    played = play(agent, spec, Kill(ALL, step=7), checkpoint=first)
    assert played.sources == ["checkpoint of step 5"]
    expected = plain_loop(tensors_in(agent, first, "model."))
    torch.testing.assert_close(tensors_in(agent, played.checkpoint, "model."), expected)


@pytest.mark.parametrize("strategy", ["data_parallel", "fsdp"])
def test_weights_that_are_tied_here_and_differ_there_fail_only_a_strict_job(
    agent: AgentStub, monkeypatch: pytest.MonkeyPatch, strategy: str
) -> None:
    other = undisturbed(agent, job_of("data_parallel", "Plain", {"tied": False}, steps=1))
    spec = job_of(
        strategy, "Plain", {"tied": True}, init_from={"job": "other", "weights_only": True}
    )
    spawn, replace = agent.spawn, msgspec.structs.replace
    monkeypatch.setattr(
        agent,
        "spawn",
        lambda plan: spawn(replace(plan, join=replace(plan.join, weights_only=True))),
    )
    play(agent, spec, checkpoint=of_another_job(agent, other.checkpoint))
    spec = replace(spec, strict=True)
    with pytest.raises(RankFailed, match=r"model\.3\.weight and model\.4\.weight differ"):
        play(agent, spec, checkpoint=of_another_job(agent, other.checkpoint))


def test_copies_are_those_of_the_rank_whose_weights_all_get(agent: AgentStub) -> None:
    options = {"copied_in": "build_model", "unseeded": True}
    played = play(agent, job_of("data_parallel", "Anchored", options), Kill(0, step=3))
    saved = partial(tensors_in, agent, played.checkpoint)
    first = {name.rpartition("/")[2]: one for name, one in saved("values/carried/ref").items()}
    torch.testing.assert_close(saved("model."), plain_loop(first))


@pytest.mark.parametrize("strategy", ["data_parallel", "fsdp", "local_sgd"])
def test_a_checkpoint_with_the_names_of_wrappers_still_opens(
    agent: AgentStub, strategy: str
) -> None:
    adam = {"hyperparameters": {"batch_size": SAMPLES, "optimizer": "adam"}}
    if strategy == "local_sgd":
        adam["distributed"] = {"sync_every_n_steps": 2}
    earlier = {"wrapped": True, "as_earlier_versions": True}
    begun = play(agent, job_of(strategy, "Plain", earlier, steps=4, **adam))
    assert any("_checkpoint_wrapped" in name for name in tensors_in(agent, begun.checkpoint, ""))
    spec = job_of(strategy, "Plain", {"wrapped": True}, init_from={"job": "other"}, **adam)
    played = play(agent, spec, checkpoint=of_another_job(agent, begun.checkpoint))
    whole = play(agent, job_of(strategy, "Plain", {}, **adam))
    found, expected = (tensors_in(agent, one.checkpoint, "") for one in (played, whole))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
