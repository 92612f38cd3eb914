"""A step that is cut short, wherever that happens, leaves nothing behind: the bits are those of an undisturbed run."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.attempt import StepAttempt
from distroml.runtime.training.step.context import StepContext
from distroml.runtime.training.step.dist import Dist
from distroml.spec import JobSpec, convert_spec
from tests.runtime.worker.rank_threads import run_ranks

torch.manual_seed(0)
MODEL = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 3))
Trouble = Callable[[Dist], object]


def undisturbed(dist: Dist) -> None:
    """No trouble."""


class ZeroesLast(FrameworkAdapter):
    """Clears gradients at the end of a step, as many scripts do."""

    spec = convert_spec({"entrypoint": "stub_adapters:Regression"})

    def __init__(self) -> None:
        self.before: Trouble = undisturbed
        self.in_backward: Trouble = undisturbed
        self.after: Trouble = undisturbed

    def build_model(self, spec: Any) -> nn.Module:
        return copy.deepcopy(MODEL)

    def build_optimizer(self, spec: Any, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=0.1)

    def train_step(
        self, state: TrainState, batch: Any, dist: Dist
    ) -> tuple[TrainState, dict[str, Any]]:
        self.before(dist)
        outputs = state.model(batch[0])
        outputs.register_hook(lambda gradient: self.in_backward(dist))
        dist.backward(self.loss(outputs, batch))
        state.optimizer.step()
        self.after(dist)
        state.optimizer.zero_grad()
        return state, {}


def parts_of(dist: Dist, step: int) -> list[LocalBatch]:
    generator = torch.Generator().manual_seed(step)
    count = dist.shards.count
    inputs = torch.randn(count, 4, 6, generator=generator)
    targets = torch.randint(0, 3, (count, 4), generator=generator)
    return [
        LocalBatch((inputs[shard], targets[shard]), 4, 4 * count, 0, False)
        for shard in dist.shards.mine
    ]


class Ranks:
    """Some ranks, by default with a logical shard each, and their states."""

    def __init__(
        self,
        world_size: int,
        shards: int | None = None,
        adapter: Callable[[], Any] = ZeroesLast,
    ) -> None:
        self.shards = shards
        self.adapters = [adapter() for _ in range(world_size)]
        self.states = [adapter.new_state() for adapter in self.adapters]

    def train(self, until: int) -> list[dict[str, Tensor]]:
        """From the states' step on, in a generation of its own; the weights of each rank."""
        return run_ranks(len(self.states), lambda group: self._live(group, until))

    def _live(self, group: RankGroup, until: int) -> dict[str, Tensor]:
        adapter, state = self.adapters[group.rank], self.states[group.rank]
        dist = Dist(group, self.shards)
        context = StepContext(dist, JobSpec())
        context.attach(state)
        try:
            while state.step < until:
                StepAttempt(context, adapter, state, parts_of(dist, state.step)).run()
                state.step += 1
        finally:
            context.close()
        return state.model.state_dict()


def end_generation(dist: Dist) -> None:
    dist._group.abort("a rank is gone")


@pytest.mark.parametrize("place", ["before", "in_backward"])
@pytest.mark.parametrize("world_size", [1, 2])
def test_gradients_of_a_step_that_is_cut_short_are_not_added_to_the_next(
    world_size: int, place: str
) -> None:
    expected = Ranks(world_size).train(until=3)[0]
    ranks = Ranks(world_size)
    ranks.train(until=1)
    setattr(ranks.adapters[0], place, end_generation)
    with pytest.raises(CollectiveBroken):
        ranks.train(until=2)
    assert {state.step for state in ranks.states} == {1}
    setattr(ranks.adapters[0], place, undisturbed)
    for weights in ranks.train(until=3):
        for name, value in weights.items():
            assert torch.equal(value, expected[name]), name


EXCHANGES: dict[str, Trouble] = {
    "barrier": lambda dist: dist.barrier("saved"),
    "agree": lambda dist: dist.agree("rows", 1),
    "all_gather": lambda dist: dist.all_gather([1.0]),
    "weighted_mean": lambda dist: dist.weighted_mean([1.0], 1.0),
    "group": lambda dist: dist.group.barrier(),
}


@pytest.mark.parametrize("exchange", EXCHANGES)
@pytest.mark.parametrize("world_size", [1, 2])
def test_a_step_that_moved_the_parameters_can_wait_for_nobody(
    world_size: int, exchange: str
) -> None:
    ranks = Ranks(world_size)
    for adapter in ranks.adapters:
        adapter.after = EXCHANGES[exchange]
    with pytest.raises(DistroMLError, match=rf"dist\.{exchange} .* after dist\.backward"):
        ranks.train(until=1)


def test_a_rank_that_has_one_shard_may_exchange_before_backward() -> None:
    ranks = Ranks(2)
    for adapter in ranks.adapters:
        adapter.before = EXCHANGES["all_gather"]
    ranks.train(until=2)


def test_ranks_that_have_several_shards_may_not_exchange_in_a_step() -> None:
    ranks = Ranks(1, shards=2)
    ranks.adapters[0].before = EXCHANGES["all_gather"]
    with pytest.raises(DistroMLError, match=r"dist\.all_gather .* several logical shards"):
        ranks.train(until=1)


def test_aborted_exchange_after_backward_is_an_error() -> None:
    """A group that an adapter kept is not refused to it."""
    ranks, kept = Ranks(1), []
    adapter = ranks.adapters[0]
    adapter.before = lambda dist: kept.append(dist.group)

    def exchange(dist: Dist) -> None:
        kept[0].abort("a rank is gone")
        kept[0].barrier()

    adapter.after = exchange
    with pytest.raises(DistroMLError, match=r"after dist\.backward.*a rank is gone"):
        ranks.train(until=1)


class Rivals(ZeroesLast):
    """Moves parameters twice in a step, the second time by gradients at where the first has led."""

    def __init__(self) -> None:
        super().__init__()
        self.between: Trouble = undisturbed

    def train_step(
        self, state: TrainState, batch: Any, dist: Dist
    ) -> tuple[TrainState, dict[str, Any]]:
        for trouble in (undisturbed, self.between):
            trouble(dist)
            state.optimizer.zero_grad()
            dist.backward(self.loss(state.model(batch[0]), batch))
            state.optimizer.step()
        return state, {}


def test_a_step_that_is_cut_short_halfway_goes_back_to_its_beginning() -> None:
    expected = Ranks(2, adapter=Rivals).train(until=4)[0]
    ranks = Ranks(2, adapter=Rivals)
    ranks.train(until=2)  # from then on it is known that the state must be kept
    ranks.adapters[0].between = end_generation
    with pytest.raises(CollectiveBroken):
        ranks.train(until=3)
    ranks.adapters[0].between = undisturbed
    for weights in ranks.train(until=4):
        for name, value in weights.items():
            assert torch.equal(value, expected[name]), name


def test_first_step_interrupted_after_changing_parameters_is_an_error() -> None:
    ranks = Ranks(1, adapter=Rivals)
    ranks.adapters[0].between = end_generation
    with pytest.raises(DistroMLError, match="after it had changed parameters"):
        ranks.train(until=1)


class Accumulates(ZeroesLast):
    """Uses the gradients of three steps at once."""

    def train_step(
        self, state: TrainState, batch: Any, dist: Dist
    ) -> tuple[TrainState, dict[str, Any]]:
        self.before(dist)
        dist.backward(self.loss(state.model(batch[0]), batch))
        if dist.step % 3 == 2:
            state.optimizer.step()
            state.optimizer.zero_grad()
        return state, {}


@pytest.mark.parametrize("world_size", [1, 2])
def test_gathered_gradients_survive_a_step_that_is_cut_short(world_size: int) -> None:
    expected = Ranks(world_size, adapter=Accumulates).train(until=6)[0]
    ranks = Ranks(world_size, adapter=Accumulates)
    ranks.train(until=2)
    ranks.adapters[0].before = end_generation
    with pytest.raises(CollectiveBroken):
        ranks.train(until=3)
    ranks.adapters[0].before = undisturbed
    for weights in ranks.train(until=6):
        for name, value in weights.items():
            assert torch.equal(value, expected[name]), name


@pytest.mark.parametrize("adapter", [Rivals, Accumulates])
def test_what_several_parts_of_a_batch_allow(adapter: type[ZeroesLast]) -> None:
    """Gradients may be gathered over steps; several exchanges in a step need one part for each worker."""
    ranks = Ranks(1, shards=2, adapter=adapter)
    if adapter is Accumulates:
        ranks.train(until=6)
        return
    with pytest.raises(DistroMLError, match="needs one part of the batch per worker"):
        ranks.train(until=1)


class Renormalizes(ZeroesLast):
    """Its forward pass changes the weights that its own samples use."""

    def build_model(self, spec: Any) -> nn.Module:
        return nn.Sequential(nn.Embedding(60, 4, max_norm=0.1), nn.Flatten(), nn.Linear(24, 3))

    def train_step(
        self, state: TrainState, batch: Any, dist: Dist
    ) -> tuple[TrainState, dict[str, Any]]:
        words = (batch[0].abs() * 20).long()
        return super().train_step(state, (words, batch[1]), dist)


@pytest.mark.parametrize("accumulate", [1, 2])
def test_weights_that_a_forward_pass_changes_differently_become_the_first_ranks(
    accumulate: int, warning_job: None, capfd: pytest.CaptureFixture[str]
) -> None:
    model = Renormalizes().build_model(None)

    class Alike(Renormalizes):
        spec = convert_spec(
            {
                "entrypoint": "stub_adapters:Regression",
                "hyperparameters": {"accumulate": accumulate},
            }
        )

        def build_model(self, spec: Any) -> nn.Module:
            return copy.deepcopy(model)

    first, second = Ranks(2, adapter=Alike).train(until=3)
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    log = "".join(capfd.readouterr())
    assert "take the first one's values" in log
    assert ("may run several times" in log) == (accumulate > 1)


def test_a_strict_job_fails_for_such_a_forward_pass(strict_job: None) -> None:
    Ranks(1, adapter=Renormalizes).train(until=2)
    with pytest.raises(DistroMLError, match=r"Embedding\(max_norm"):
        Ranks(2, adapter=Renormalizes).train(until=1)


class SkipsOne(ZeroesLast):
    """Leaves a batch out whose loss it does not like, on one rank alone."""

    def train_step(
        self, state: TrainState, batch: Any, dist: Dist
    ) -> tuple[TrainState, dict[str, Any]]:
        if dist.step == 1 and dist.shard == 1:
            return state, {}
        return super().train_step(state, batch, dist)


@pytest.mark.parametrize("world_size", [1, 2])
def test_a_part_without_backward_among_others_is_refused(world_size: int) -> None:
    ranks = Ranks(world_size, shards=2, adapter=SkipsOne)
    with pytest.raises(DistroMLError, match="for some parts of the batch and not for others"):
        ranks.train(until=2)


class Grows(ZeroesLast):
    """Puts a layer on top during the run."""

    def train_step(
        self, state: TrainState, batch: Any, dist: Dist
    ) -> tuple[TrainState, dict[str, Any]]:
        if dist.step == 1 and len(state.model) == 3:
            state.model.append(nn.Linear(3, 3))
        return super().train_step(state, batch, dist)


def test_what_a_later_worker_could_not_have_is_told(capfd: pytest.CaptureFixture[str]) -> None:
    Ranks(1, adapter=Grows).train(until=3)
    told = capfd.readouterr().out
    assert "since step 2 that build_model did not make: 3.bias, 3.weight" in told


class AddsGroup(ZeroesLast):
    """Gives its optimizer the first layer in step 1, and halves all learning rates in each step."""

    def build_optimizer(self, spec: Any, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model[2].parameters(), lr=0.1)

    def train_step(
        self, state: TrainState, batch: Any, dist: Dist
    ) -> tuple[TrainState, dict[str, Any]]:
        if self.is_due(dist):
            state.optimizer.add_param_group({"params": state.model[0].parameters(), "lr": 0.3})
        for group in state.optimizer.param_groups:
            group["lr"] /= 2
        return super().train_step(state, batch, dist)

    def is_due(self, dist: Dist) -> bool:
        return dist.step == 1


class RemembersAdding(AddsGroup):
    has_added = False

    def is_due(self, dist: Dist) -> bool:
        due = dist.step == 1 and not self.has_added
        self.has_added |= due
        return due


@pytest.mark.parametrize("adapter", [AddsGroup, RemembersAdding])
def test_a_step_that_adds_a_parameter_group_can_be_repeated(adapter: type[AddsGroup]) -> None:
    expected = Ranks(2, adapter=adapter).train(until=3)[0]
    ranks, late = Ranks(2, adapter=adapter), Ranks(2, adapter=adapter)
    ranks.train(until=1)
    late.train(until=1)
    ranks.adapters[0].before = end_generation
    with pytest.raises(CollectiveBroken):
        ranks.train(until=2)
    ranks.adapters[0].before = undisturbed
    ranks.adapters[1], ranks.states[1] = late.adapters[1], late.states[1]  # it never began the step
    for weights in (*ranks.train(until=3), *Ranks(1, 2, adapter).train(until=3)):
        torch.testing.assert_close(weights, expected, rtol=0, atol=0)


def test_a_group_of_an_earlier_step_cannot_be_added_again() -> None:
    ranks = Ranks(1, adapter=AddsGroup)
    ranks.adapters[0].is_due = lambda dist: True
    with pytest.raises(ValueError, match="more than one parameter group"):
        ranks.train(until=2)
