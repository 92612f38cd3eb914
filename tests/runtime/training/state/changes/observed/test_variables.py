"""What user code changes outlives a rank, or is named before."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from functools import partial

import msgspec
import pytest
import torch
from torch import nn

from distroml.errors import DistroMLError
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.recovery import variables
from distroml.runtime.training.state import guesses
from distroml.runtime.training.state.changes.observed.inventory import Inventory
from distroml.runtime.training.state.changes.observed.originals import Originals
from distroml.runtime.training.state.changes.observed.packing import unpack
from tests.runtime.training.state.changes.observed import kinds
from tests.runtime.worker.loops import Plain, ranks_of, same_weights, train
from tests.runtime.worker.rank_threads import run_ranks

pytestmark = pytest.mark.usefixtures("warning_job")
STEPS = 7


class Scaled(Plain):
    def __init__(self, spec, make=lambda: lambda inputs, step: 1.0):
        self.spec, self.scales = spec, {"inputs": make()}

    def scale(self, state, inputs):
        return self.scales["inputs"](inputs, state.step)

    def train_step(self, state, batch, dist):
        loss = self.loss(state.module(batch[0] * self.scale(state, batch[0])), batch)
        if dist.step == self.spec.model_options.get("breaks_at"):
            raise CollectiveBroken("a rank is gone")
        state.optimizer.zero_grad()
        dist.backward(loss)
        state.optimizer.step()
        return state, {}


class Recurrent(Scaled):
    def build_model(self, spec):
        self.hidden = None
        return super().build_model(spec)

    def scale(self, state, inputs):
        hidden = inputs.tanh() if self.hidden is None else (self.hidden + inputs).tanh()
        self.hidden = hidden.detach()
        return hidden


class Declared(Recurrent):
    state_rules = {"self.hidden": "local"}


class InValues(Scaled):
    def scale(self, state, inputs):
        state.values["hidden"] = (state.values.get("hidden", 0) + inputs).tanh()
        return state.values["hidden"]


class Replaying(Scaled):
    def build_model(self, spec):
        self.replay = []
        return super().build_model(spec)

    def scale(self, state, inputs):
        for row in inputs:
            self.replay.append(row)
        return torch.stack(self.replay).mean()


class FirstSeen(Scaled):
    def build_model(self, spec):
        self.seen = {}
        return super().build_model(spec)

    def scale(self, state, inputs):
        key = state.step % 2
        if key not in self.seen:
            self.seen[key] = inputs.tanh()
        return self.seen[key]


class InHook(Scaled):
    def build_model(self, spec):
        model, counter = super().build_model(spec), kinds.Counter()
        model[0].register_forward_hook(lambda layer, inputs, output: output * counter(inputs, 0))
        return model


def keeping(make):
    return partial(Scaled, make=make)


def trained(adapter, steps=STEPS, **document):
    ranks = ranks_of(adapter, 2, **document)
    train(ranks, steps)
    return ranks


def cut_short(ranks, step):
    def live(group):
        rank = ranks[group.rank]
        rank.adapter.spec.model_options["breaks_at"] = step
        with suppress(CollectiveBroken):
            rank.live(group, STEPS)

    run_ranks(2, live)
    for rank in ranks:
        assert rank.run.state.step == step
        rank.adapter.spec.model_options.clear()


@pytest.mark.integration
@pytest.mark.parametrize(
    "adapter",
    [
        *(pytest.param(keeping(one), id=one.__name__) for one in kinds.AGREED + kinds.BY_RANK),
        *(Recurrent, Declared, InValues, Replaying, FirstSeen, InHook),
    ],
)
def test_the_loss_of_each_rank_within_a_step_costs_no_bit(adapter):
    ranks = ranks_of(adapter, 2)
    for step, lost in ((0, 1), (1, 0), (5, 1), (6, 0)):
        cut_short(ranks, step)
        ranks[lost] = ranks_of(adapter, 2)[0]
        ranks[1 - lost].copy_to(ranks[lost])
    train(ranks, STEPS)
    same_weights(ranks[0], trained(adapter)[0])
    assert [one.run.variables.risk for one in ranks] == [None, None]
    assert ranks[0].run.variables.dump() == ranks[1].run.variables.dump()


@pytest.mark.integration
def test_a_survivor_with_two_shards_counts_each_step_once():
    ranks = ranks_of(keeping(kinds.Counter), 2)
    cut_short(ranks, 3)
    train(ranks[:1], STEPS)
    same_weights(ranks[0], trained(keeping(kinds.Counter))[0])


@pytest.mark.integration
def test_going_back_to_before_the_first_change_restores_the_first_value():
    adapter = keeping(kinds.rarely_changed)
    ranks, earlier = trained(adapter), trained(adapter, 2)
    for one in ranks:
        earlier[0].copy_to(one)
    train(ranks, STEPS)
    same_weights(ranks[0], trained(adapter)[0])


@pytest.mark.integration
def test_ranks_that_begin_to_differ_between_two_scans_notice_it_in_the_next_step():
    rank, _ = trained(keeping(kinds.agreed_at_first), 11)
    assert [*map(str, rank.run.variables.mirrors)] == ["self.scales.inputs.total"]


class LateBuffer(Plain):
    def build_model(self, spec):
        model = super().build_model(spec)
        model.register_buffer("center", torch.zeros(4))
        return model

    def train_step(self, state, batch, dist):
        dist.backward(self.loss(state.module(batch[0] - state.model.center), batch))
        state.optimizer.step()
        state.model.center.lerp_(batch[0].mean(0), 0.1)
        return state, {}


class Late(Scaled):
    def train_step(self, state, batch, dist):
        Plain.train_step(self, state, batch, dist)
        self.scale(state, batch[0])
        return state, {}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("adapter", "document", "words"),
    [
        (keeping(kinds.iterator), {}, "numbers', which holds a count"),
        (keeping(kinds.large_memory), {}, "memory', which differs by rank and is too large"),
        (keeping(kinds.two_flags), {}, "is_known', which first changed as the process set up"),
        (LateBuffer, {}, "'center', which is a buffer"),
        (keeping(kinds.large_queue), {}, "queue', which is too large to be put back"),
        (partial(Late, make=kinds.hidden_state), {}, "changes after dist.backward"),
        (Declared, {"resources": {"workers": 2, "min_workers": 1}}, "'self.hidden', which needs"),
    ],
)
def test_what_could_be_lost_is_named_within_two_steps(adapter, document, words):
    for rank in trained(adapter, 2, **document):
        assert words in rank.training.reporter.position().state_risk.reason


@pytest.mark.integration
def test_a_new_rank_gets_no_half_of_an_object_and_says_so(capfd):
    adapter = keeping(kinds.indexed_history)
    ranks = [trained(adapter, 2)[0], ranks_of(adapter, 2)[0]]
    assert "'self.scales.inputs.held.rows' differs by rank" in "".join(capfd.readouterr())
    ranks[0].copy_to(ranks[1])
    train(ranks, 3)
    assert "without the run's values of 'self.scales.inputs.held.count'" in "".join(
        capfd.readouterr()
    )


class Tally:
    def __init__(self):
        self.samples = 0

    def __call__(self, inputs, step):
        self.samples += len(inputs)
        return 1.0


@pytest.mark.integration
def test_a_change_that_the_source_hides_gets_a_warning_whose_declaration_ends_it(capfd):
    trained(keeping(Tally), 2)
    (advised,) = set(re.findall(r"warning: .* state_rules = (\{.*\})", "".join(capfd.readouterr())))
    guesses.begin_job(is_strict=True)
    declaring = type("Declaring", (Scaled,), {"state_rules": json.loads(advised)})
    trained(partial(declaring, make=Tally), 2)


def test_strict_job_fails_for_a_variable_that_could_be_lost(strict_job):
    with pytest.raises(DistroMLError, match="numbers' holds a count"):
        train(ranks_of(keeping(kinds.iterator)), 2)


def test_older_jobs_only_name_their_variables(second_arithmetic, monkeypatch):
    monkeypatch.delattr(variables, "gather_short")
    rank, _ = trained(keeping(kinds.Counter))
    assert "'self.scales.inputs.calls'" in rank.run.variables.risk.reason
    assert not rank.run.variables.dump()


class Overwriting(nn.Module):
    def __init__(self):
        super().__init__()
        self.recurrent, self.head = nn.GRU(4, 4), nn.utils.spectral_norm(nn.Linear(4, 1))
        self.mask, self.outputs = None, {}

    def forward(self, inputs):
        if self.mask is None:
            self.mask = torch.ones(4)
        self.features = self.recurrent(inputs * self.mask)[0]
        self.outputs["head"] = self.head(self.features)
        return self.outputs["head"]


class Lazy:
    def __getattribute__(self, name):
        pytest.fail(f"{name} was read")


class Stateless(Scaled):
    def build_model(self, spec):
        model = Overwriting()
        self.views, self.lazy = model.state_dict(), [[Lazy()]]
        return model


@pytest.mark.integration
def test_a_job_without_such_state_exchanges_once_and_scans_rarely(monkeypatch):
    calls = []

    def count(owner, name):
        real = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *given: calls.append(name) or real(*given))

    count(variables, "gather_short")
    count(Inventory, "changed")
    (rank,) = ranks_of(partial(Stateless, make=kinds.constant_table))
    train([rank], 20)
    assert (rank.run.variables.tracker.tracked, rank.run.variables.risk) == ({}, None)
    assert calls.count("gather_short") == 1
    assert calls.count("changed") == 5 + 3  # after steps and evaluations


def test_an_error_while_watching_is_reported_and_fails_nothing(monkeypatch):
    monkeypatch.setattr(Inventory, "hooks", lambda self: 1 / 0)
    rank, _ = trained(keeping(kinds.Counter))
    assert "cannot be watched (ZeroDivisionError" in rank.run.variables.risk.reason


@pytest.mark.parametrize("name", ["random:Random", f"{kinds.__name__}:random.Random"])
def test_a_checkpoint_cannot_name_the_class_of_a_library(name):
    data = msgspec.msgpack.encode(["record", None, name, {}])
    with pytest.raises(LookupError):
        unpack(data, Originals(), torch.device("cpu"), None)
