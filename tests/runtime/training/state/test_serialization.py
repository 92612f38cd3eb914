"""A state that was saved, or sent to another worker, goes on as if nothing had been: for all that torch allows.

Each row of ``CASES`` is a model with its optimizer. To add one, write what ``build_model`` and ``build_optimizer`` would be.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import parametrizations
from torch.optim import lr_scheduler as schedulers

from distroml.errors import DistroMLError
from distroml.model import Checkpoint
from distroml.runtime.training.checkpointing.checkpointer import (
    check_same_model,
    model_of,
    share_of,
)
from distroml.runtime.training.recovery.state_transfer import Transfer, pack
from distroml.runtime.training.state import lr_schedule, serialization
from distroml.runtime.training.state.train_state import StateBlob, TrainState, optimizers_of
from distroml.runtime.training.state.values.tensor_bytes import (
    as_tensor,
    buffer_bytes,
    copy_into,
    tensor_view,
)
from tests.runtime.worker import odd_modules as odd

STEPS = 3
"""Before the state is saved, and as many after."""

CHECKPOINT = Checkpoint(
    step=1,
    epoch=0,
    generation=1,
    directory="job",
    manifest="manifest.json",
    manifest_sha256="",
    size_bytes=0,
    shards=1,
    committed_at=0.0,
)


def adam(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.Adam(model.parameters(), lr=0.01, fused=True)


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)


def nothing(state: TrainState) -> None:
    pass


@dataclass(frozen=True)
class Case:
    model: Callable[[], nn.Module]
    optimizer: Callable[[nn.Module], Any] = adam
    scheduler: Callable[[Any], Any] = lambda optimizer: None
    before_step: Callable[[TrainState], None] = nothing
    """What the user's ``train_step`` does first."""
    shape: tuple[int, ...] = (4, 6)
    """The shape of a batch."""


def linear() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 6))


def conv() -> nn.Module:
    return nn.Sequential(nn.Conv2d(3, 4, 3), nn.BatchNorm2d(4), nn.Conv2d(4, 2, 3))


def channels_last() -> nn.Module:
    return conv().to(memory_format=torch.channels_last)  # type: ignore[call-overload, no-any-return]


def frozen() -> nn.Module:
    model = linear()
    model[0].requires_grad_(False)  # type: ignore[index]
    return model


def at_step(step: int, change: Callable[[TrainState], object]) -> Callable[[TrainState], None]:
    """``change`` the state before this step."""

    def before(state: TrainState) -> None:
        if state.step == step:
            change(state)

    return before


def unfreeze_into_group(state: TrainState) -> None:
    state.model[0].requires_grad_(True)  # type: ignore[index]
    state.optimizer.add_param_group({"params": [*state.model[0].parameters()], "lr": 0.001})  # type: ignore[index]


def drop_more(state: TrainState) -> None:
    state.model[0].p += 0.1  # type: ignore[index, operator]


def keep_values(state: TrainState) -> None:
    values = state.values
    values.setdefault("best", float("inf"))
    values.setdefault("per_class", {1: 0, 0: 0})[0] += 1
    values.setdefault("seen", set()).add(state.step)
    values["window"] = (*values.get("window", ()), np.float32(state.step))
    values["sums"] = values.get("sums", np.zeros((2, 3), order="F")) + 1
    values["mean"] = values.get("mean", torch.zeros(2, 3).t()) + 0.1
    values["best"] = min(values["best"], float(values["mean"].sum()) + len(values["seen"]))


CASES = {
    "adam": Case(linear),
    "sgd": Case(linear, lambda m: torch.optim.SGD(m.parameters(), lr=0.1)),
    "momentum": Case(linear, sgd),
    "adagrad": Case(linear, lambda m: torch.optim.Adagrad(m.parameters())),
    "amsgrad": Case(linear, lambda m: torch.optim.AdamW(m.parameters(), amsgrad=True)),
    "rprop": Case(linear, lambda m: torch.optim.Rprop(m.parameters())),
    "lbfgs": Case(linear, lambda m: torch.optim.LBFGS(m.parameters(), lr=0.1, max_iter=3)),
    "rate that is a tensor": Case(
        linear,
        lambda m: torch.optim.Adam(m.parameters(), lr=torch.tensor(0.01), fused=True),
        lambda o: schedulers.ExponentialLR(o, 0.5),
    ),
    "options in a list": Case(linear, odd.Listed),
    "state of all kinds": Case(linear, odd.Diary),
    "state of no parameter": Case(linear, odd.Common),
    "state_dict with more": Case(linear, odd.Further),
    "state_dict of its own": Case(linear, odd.Wrapped),
    "float32 moments of bfloat16": Case(lambda: linear().bfloat16(), odd.Float32Moments),
    "float32 copies of bfloat16": Case(lambda: linear().bfloat16(), odd.Float32Copies),
    "half precision": Case(lambda: linear().half(), sgd),
    "double precision": Case(lambda: linear().double()),
    "complex": Case(lambda: odd.Times(torch.complex64), sgd),
    "complex128": Case(lambda: odd.Times(torch.complex128), sgd),
    "channels_last": Case(channels_last, shape=(2, 3, 8, 8)),
    "channels_last later": Case(
        conv,
        before_step=at_step(2, lambda s: s.model.to(memory_format=torch.channels_last)),  # type: ignore[call-overload]
        shape=(2, 3, 8, 8),
    ),
    "shapes of all kinds": Case(odd.Shapes),
    "tied": Case(odd.Tied),
    "weight_norm": Case(lambda: parametrizations.weight_norm(nn.Linear(6, 6))),
    "spectral_norm": Case(lambda: parametrizations.spectral_norm(nn.Linear(6, 6))),
    "orthogonal": Case(lambda: parametrizations.orthogonal(nn.Linear(6, 6))),
    "old weight_norm": Case(lambda: nn.utils.weight_norm(nn.Linear(6, 6))),
    "buffers of all kinds": Case(odd.Buffers),
    "extra state": Case(odd.Extra),
    "renaming hooks": Case(odd.Renamed),
    "state_dict that leaves out": Case(odd.Partial),
    "compiled": Case(lambda: torch.compile(linear(), backend="eager")),  # type: ignore[arg-type, return-value]
    "compiled in part": Case(
        lambda: nn.Sequential(torch.compile(nn.Linear(6, 6), backend="eager"), nn.Linear(6, 6))  # type: ignore[arg-type]
    ),
    "data parallel": Case(lambda: nn.DataParallel(linear())),
    "frozen": Case(frozen),
    "unfrozen": Case(frozen, before_step=at_step(2, lambda s: s.model.requires_grad_(True))),
    "unfrozen into a group": Case(
        frozen,
        lambda m: torch.optim.Adam(m[2].parameters(), lr=0.01),  # type: ignore[index]
        before_step=at_step(2, unfreeze_into_group),
    ),
    "statistics frozen later": Case(
        conv,
        before_step=at_step(2, lambda s: s.model[1].eval()),  # type: ignore[index]
        shape=(2, 3, 8, 8),
    ),
    "double precision later": Case(
        linear,
        sgd,
        before_step=at_step(2, lambda s: s.model.double()),
    ),
    "several optimizers": Case(
        linear,
        lambda m: [torch.optim.Adam(m[0].parameters()), torch.optim.SGD(m[2].parameters(), lr=0.1)],  # type: ignore[index]
        lambda o: [schedulers.StepLR(o[0], 2), schedulers.ReduceLROnPlateau(o[1], patience=0)],
    ),
    "optimizers by name": Case(
        linear,
        lambda m: {
            "body": torch.optim.Adam(m[0].parameters()),  # type: ignore[index]
            "body/head": torch.optim.Adam(m[2].parameters()),  # type: ignore[index]
        },
        lambda o: {"head": schedulers.CosineAnnealingLR(o["body/head"], 5)},
    ),
    "values": Case(linear, before_step=keep_values),
    "plain attributes": Case(odd.Annealed),
    "dropout that grows": Case(
        lambda: nn.Sequential(nn.Dropout(0.0), nn.Linear(6, 6)), before_step=drop_more
    ),
}


def new(case: Case) -> TrainState:
    """As each worker builds it."""
    torch.manual_seed(1)
    model = case.model()
    optimizer = case.optimizer(model)
    return TrainState(model, optimizer, module=model, scheduler=case.scheduler(optimizer))


def train(case: Case, state: TrainState) -> None:
    for _ in range(STEPS):
        torch.manual_seed(state.step)
        case.before_step(state)
        inputs = torch.randn(case.shape, dtype=next(state.model.parameters()).dtype)

        def loss(inputs: Tensor = inputs) -> Tensor:
            state.model.zero_grad()
            found: Tensor = state.module(inputs).abs().square().mean()
            found.backward()  # type: ignore[no-untyped-call]
            return found

        last = float(loss().detach())
        for optimizer in optimizers_of(state).values():
            optimizer.step(*[loss] * isinstance(optimizer, torch.optim.LBFGS))  # type: ignore[arg-type]
        lr_schedule.advance(state.scheduler, last)
        state.step += 1


def by_checkpoint(blob: StateBlob) -> StateBlob:
    """As two ranks save it and one reads it."""
    values = msgspec.json.decode(msgspec.json.encode(serialization.to_store(blob), order="sorted"))
    tensors = {}
    for rank in (1, 0):
        share = share_of(blob, rank, 2)
        for piece in copy_into(memoryview(bytearray(buffer_bytes(share))), share):
            tensors[piece.name] = as_tensor(piece)
    return StateBlob(tensors, serialization.from_store(values))


class Wire:
    """A process group of a sender and a later receiver."""

    rank, world_size = 0, 3

    def __init__(self) -> None:
        self.sent: list[Tensor] = []
        self.arriving: Iterator[Tensor] | None = None

    def broadcast(self, values: Tensor, source: int) -> None:
        if self.arriving is None:
            self.sent.append(values.clone())
        else:
            values.copy_(next(self.arriving))


def by_transfer(blob: StateBlob) -> StateBlob:
    """As a rank gets it that lacks it."""
    wire = Wire()
    transfer = Transfer(wire, 0, [1, 2])  # type: ignore[arg-type]
    transfer.send(pack(blob, STEPS))
    wire.arriving = iter(wire.sent)
    return transfer.receive().blob


def bits(state: TrainState) -> dict[str, Any]:
    """All that there is to a state."""
    blob = serialization.dump(state)
    assert "problems" not in blob.values
    tensors = {
        name: (tensor.dtype, tensor.shape, bytes(tensor_view(tensor)))
        for name, tensor in blob.tensors.items()
    }
    return {**tensors, "values": msgspec.json.encode(blob.values, order="sorted")}


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:.*weight_norm.*:FutureWarning")
@pytest.mark.parametrize("way", [by_checkpoint, by_transfer])
@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_a_state_goes_on_as_if_nothing_had_been(
    case: Case, way: Callable[[StateBlob], StateBlob]
) -> None:
    state, again = new(case), new(case)
    train(case, state)
    serialization.load(again, way(serialization.dump(state)))
    again.step = state.step
    assert bits(again) == bits(state)
    layouts = [[p.stride() for p in one.model.parameters()] for one in (state, again)]
    assert layouts[0] == layouts[1]
    for one in (state, again):
        train(case, one)
    assert bits(again) == bits(state)
    assert serialization.model_sha256(new(case)) == serialization.model_sha256(state)
    train(case, state)
    serialization.load(again, way(serialization.dump(state)))  # into one that has been trained less
    assert bits(again) == bits(state)


def test_plain_attributes_are_saved_only_where_they_changed() -> None:
    model = nn.Sequential(linear(), odd.Annealed())
    state = TrainState(model, adam(model), module=model)
    first = serialization.dump(state)
    assert "model" not in first.values
    model(torch.zeros(6))
    changed = serialization.dump(state).values["model"]["changed"]
    assert changed == {"attributes": {"1": {"calls": 1, "last": {"$float": "inf"}}}}
    serialization.load(state, first)  # as it was before the first call
    assert "calls" not in vars(model[1])
    assert model[1].last is None


@pytest.mark.parametrize("wrapper", ["_orig_mod.", "module."])
def test_a_checkpoint_of_an_earlier_version_opens(wrapper: str) -> None:
    """Such a checkpoint has the names of wrapped models, tuples as lists, and optimizer state in row-major order."""
    case = CASES["channels_last"]
    state, again = new(case), new(case)
    train(case, state)
    blob = by_checkpoint(serialization.dump(state))
    (group,) = blob.values["optimizer"]["groups"]
    assert group["betas"] == [0.9, 0.999]
    group["params"] = [f"{wrapper}{name}" for name in group["params"]]
    tensors = {
        name.replace(".", f".{wrapper}", 1): one.contiguous() for name, one in blob.tensors.items()
    }
    earlier = StateBlob(tensors, {"user": {}, "optimizer": blob.values["optimizer"]})
    check_same_model(model_of(earlier), model_of(serialization.dump(again)), CHECKPOINT)
    serialization.load(again, earlier)
    assert bits(again) == bits(state)
    for parameter, slots in again.optimizer.state.items():
        assert slots["exp_avg"].stride() == parameter.stride()
    assert again.optimizer.param_groups[0]["betas"] == (0.9, 0.999)


def test_workers_of_the_first_version_read_what_users_keep() -> None:
    """They know no tags, and take ``user`` as JSON gives it."""
    state = new(CASES["adam"])
    state.values = {"seen": 3, "best": {"loss": 0.5, "at": (1, 2)}, "all": [{"b": 1, "a": None}]}
    blob = by_checkpoint(serialization.dump(state))
    assert blob.values["user"] == msgspec.json.decode(msgspec.json.encode(state.values))
    again = serialization.load(new(CASES["adam"]), blob)
    assert again.values == state.values
    assert list(again.values) == ["seen", "best", "all"], "JSON would sort them"


@pytest.mark.integration
@pytest.mark.parametrize("of", ["compiled", "frozen"])
def test_a_new_run_begins_with_the_model_of_another_one(of: str) -> None:
    state, begins = new(CASES[of]), new(CASES["adam"])
    train(CASES[of], state)
    serialization.load(
        begins,
        serialization.with_model(
            serialization.dump(begins), by_transfer(serialization.dump(state))
        ),
    )
    assert all(parameter.requires_grad for parameter in begins.model.parameters())
    assert not begins.optimizer.state
    inputs = torch.ones(1, 6)
    assert torch.equal(begins.model(inputs), state.model(inputs))


def test_the_learned_extra_state_comes_along_with_a_model() -> None:
    state, begins = new(CASES["extra state"]), new(CASES["extra state"])
    train(CASES["extra state"], state)
    serialization.load(
        begins,
        serialization.with_model(
            serialization.dump(begins), by_transfer(serialization.dump(state))
        ),
    )
    assert begins.model.calls[0] == STEPS
    assert torch.equal(begins.model.calls["sum"], state.model.calls["sum"])


@pytest.mark.parametrize(
    ("model", "message"),
    [
        (lambda: nn.LazyLinear(3), r"'model\.weight' is not initialized yet"),
        (lambda: nn.Linear(2, 2, device="meta"), r"'model\.weight' is on the device 'meta'"),
        (lambda: odd.Holding(torch.eye(2).to_sparse()), r"'model\.it' is a sparse tensor"),
        (
            lambda: odd.Holding(torch.quantize_per_tensor(torch.eye(2), 0.1, 0, torch.qint8)),
            r"'model\.it' is a quantized tensor",
        ),
        (lambda: odd.Holding(odd.TwoTensor(torch.eye(2))), r"'model\.it' is a TwoTensor"),
    ],
)
def test_a_model_that_cannot_be_saved_is_refused_before_the_first_step(
    model: Callable[[], nn.Module], message: str
) -> None:
    state = TrainState(made := model(), None, module=made)
    with pytest.raises(DistroMLError, match=message):
        serialization.model_sha256(state)


def test_values_that_cannot_be_saved_are_named_to_those_who_mean_to_keep_them() -> None:
    state = new(CASES["sgd"])
    state.values |= {"hook": print, "graph": torch.eye(2).to_sparse()}
    blob = serialization.dump(state)  # as for a digest
    with pytest.raises(
        DistroMLError, match=r"'values/hook' is a builtin.*'values/graph' is a sparse"
    ):
        serialization.to_store(blob)


def test_values_that_an_adapter_adds_come_back_as_they_were() -> None:
    added = {"best": float("inf"), "counts": {0: (1,)}, "plain": {"b": 1, "a": [None]}}
    blob = serialization.dump(new(CASES["sgd"]))
    for way in (by_checkpoint, by_transfer):
        back = way(StateBlob(blob.tensors, blob.values | added)).values
        assert {name: back[name] for name in added} == added


@pytest.mark.parametrize(
    ("of", "into", "message"),
    [
        ("several optimizers", "adam", r"has 2 optimizers \(0, 1\), the run has one optimizer"),
        ("adam", "several optimizers", r"has one optimizer, the run has 2 optimizers \(0, 1\)"),
        ("frozen", "unfrozen into a group", r"optimizer has other parameters: \['0\.bias', "),
        ("adam", "tied", "does not fit the model that build_model made"),
    ],
)
def test_a_state_of_something_else_is_refused(of: str, into: str, message: str) -> None:
    with pytest.raises(DistroMLError, match=message):
        serialization.load(new(CASES[into]), serialization.dump(new(CASES[of])))
