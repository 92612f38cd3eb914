"""Models, optimizers and steps as people write them, each as an adapter: what ``test_same_result`` trains in every way.

Each trains on the whole dataset in every step, so that a plain loop in one process is what all must agree with.
"""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import parametrizations
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

import distroml

SAMPLES = 24
DEADLINE_S = 60.0


def points() -> TensorDataset:
    made = torch.Generator().manual_seed(1)
    inputs = torch.randn(SAMPLES, 6, generator=made)
    return TensorDataset(inputs, (inputs @ torch.randn(6, 3, generator=made)).argmax(1))


class Kind(distroml.FrameworkAdapter):
    """A small classifier. ``FATE`` names a folder: who finds an order for its rank there obeys it."""

    tolerance = 1e-5
    """How far the weights may differ from a plain loop's, since sums over parts of a batch round differently."""
    asks: dict[str, Any] = {}
    """Additional fields of the job specification."""

    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))

    def build_dataset(self, spec: distroml.JobSpec) -> Any:
        return points()

    def build_optimizer(self, spec: distroml.JobSpec, model: nn.Module) -> Any:
        return torch.optim.Adam(model.parameters(), lr=0.02, fused=True)

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        meet_fate(dist)
        return self.step(state, batch, dist)

    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        return super().train_step(state, batch, dist)


def meet_fate(dist: Any) -> None:
    """Die at the step that a file of this rank's name holds, once the file ``go`` is there."""
    folder = os.environ.get("FATE")
    if folder is None:
        return
    order = Path(folder, str(dist.rank))
    if order.exists() and int(order.read_text()) == dist.step:
        deadline_s = time.monotonic() + DEADLINE_S
        while not Path(folder, "go").exists() and time.monotonic() < deadline_s:
            time.sleep(0.005)
        order.unlink()
        os.kill(os.getpid(), signal.SIGKILL)


class Plain(Kind):
    """The default step."""


class ChannelsLast(Kind):
    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        model = nn.Sequential(
            nn.Unflatten(1, (3, 1, 2)),
            nn.Upsample(scale_factor=3),
            nn.Conv2d(3, 4, 3),
            nn.ReLU(),
            nn.Flatten(),
            nn.Linear(16, 3),
        )
        return model.to(memory_format=torch.channels_last)


class Tied(Kind):
    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        first, second = nn.Linear(6, 6), nn.Linear(6, 6)
        second.weight = first.weight
        return nn.Sequential(first, nn.Tanh(), second, nn.Linear(6, 3))


class Unfrozen(Kind):
    """The first layer is frozen for some steps, and again later."""

    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        model = super().build_model(spec)
        model[0].requires_grad_(False)
        return model

    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        if dist.step in (4, 9):  # once only: who joins later must learn of it
            state.model[0].requires_grad_(dist.step == 4)
        return super().step(state, batch, dist)


class Parametrized(Kind):
    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        return nn.Sequential(
            parametrizations.weight_norm(nn.Linear(6, 8)),
            nn.Tanh(),
            parametrizations.spectral_norm(nn.Linear(8, 3)),
        )


class FrozenNorm(Kind):
    """A layer in eval mode keeps its statistics."""

    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 3))
        model[1].eval().requires_grad_(False)
        return model


class TrainedNorm(Kind):
    """BatchNorm sees one shard at a time, so the plain loop cuts its batch alike and averages the statistics."""

    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 8, bias=False), nn.BatchNorm1d(8), nn.Linear(8, 3))

    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        shards = [points()[first :: dist.world_size] for first in range(dist.world_size)]
        if hasattr(dist, "group"):
            return super().step(state, shards[dist.shard], dist)
        state.optimizer.zero_grad()
        buffers = dict(state.model.named_buffers())
        copies = [{name: one.clone() for name, one in buffers.items()} for _ in shards]
        for shard, own in zip(shards, copies, strict=True):
            outputs = torch.func.functional_call(state.model, own, shard[0])
            dist.backward(self.loss(outputs, shard) / len(shards))
        for name, one in buffers.items():
            one.copy_(sum(own[name] for own in copies) / len(shards))
        state.optimizer.step()
        return state, {}


class EightBits(Kind):
    """A frozen layer in float8 below one that is trained."""

    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        model = super().build_model(spec)
        model[0].requires_grad_(False).to(torch.float8_e4m3fn)
        return model

    def forward(self, module: Any, batch: Any) -> Any:
        return module[2](batch[0] @ module[0].weight.float().T)


class SparseEmbedding(Kind):
    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        return nn.Sequential(nn.Embedding(30, 4, sparse=True), nn.Flatten())

    def build_dataset(self, spec: distroml.JobSpec) -> Any:
        words = torch.randint(30, (SAMPLES, 2), generator=torch.Generator().manual_seed(1))
        return TensorDataset(words, words.sum(1) % 8)

    def build_optimizer(self, spec: distroml.JobSpec, model: nn.Module) -> Any:
        return torch.optim.SparseAdam(model.parameters(), lr=0.02)


class Waves(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.randn(6, 3, dtype=torch.complex64))

    def forward(self, inputs: Tensor) -> Tensor:
        return (inputs.to(torch.complex64) @ self.weight).abs()


class Complex(Kind):
    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        return Waves()

    def build_optimizer(self, spec: distroml.JobSpec, model: nn.Module) -> Any:
        return torch.optim.Adam(model.parameters(), lr=0.02)


class HalfPrecision(Kind):
    tolerance = 0.05

    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        return super().build_model(spec).bfloat16()

    def forward(self, module: nn.Module, batch: Any) -> Any:
        return module(batch[0].bfloat16()).float()


class MasterWeights(HalfPrecision):
    """The optimizer holds float32 copies of a bfloat16 model."""

    def build_optimizer(self, spec: distroml.JobSpec, model: nn.Module) -> Any:
        copies = [nn.Parameter(one.detach().float()) for one in model.parameters()]
        return torch.optim.Adam(copies, lr=0.02)

    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        state.model.zero_grad()
        dist.backward(self.loss(self.forward(state.module, batch), batch))
        copies = state.optimizer.param_groups[0]["params"]
        for copy, own in zip(copies, state.model.parameters(), strict=True):
            copy.grad = own.grad.float()
        state.optimizer.step()
        with torch.no_grad():
            for copy, own in zip(copies, state.model.parameters(), strict=True):
                own.copy_(copy)
        return state, {}


class Counting(nn.Linear):
    """Has state that is no tensor, and a buffer in eight bits."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__(inputs, outputs)
        self.calls = 0
        self.register_buffer("scale", torch.ones(3).to(torch.float8_e4m3fn))

    def forward(self, inputs: Tensor) -> Tensor:
        self.calls += self.training
        return super().forward(inputs) * (1 + 1 / (self.calls + 1)) * self.scale.float()[0]

    def get_extra_state(self) -> Any:
        return {"calls": self.calls}

    def set_extra_state(self, state: Any) -> None:
        self.calls = state["calls"]


class ExtraState(Kind):
    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), Counting(8, 3))


class Closure(Kind):
    """An optimizer that computes the loss several times, and keeps lists and numbers."""

    tolerance = 1e-3

    def build_optimizer(self, spec: distroml.JobSpec, model: nn.Module) -> Any:
        return torch.optim.LBFGS(model.parameters(), lr=0.1, max_iter=3, history_size=4)

    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        def closure() -> Tensor:
            state.optimizer.zero_grad()
            loss = self.loss(self.forward(state.module, batch), batch)
            dist.backward(loss)
            return loss

        state.optimizer.step(closure)
        return state, {}


class Decaying(torch.optim.SGD):
    """Has state that belongs to no parameter."""

    def step(self, closure: Any = None) -> Any:
        shared = self.state.setdefault("shared", {"steps": 0, "factors": [1.0]})
        shared["steps"] += 1
        shared["factors"].append(0.9 ** shared["steps"])
        for group in self.param_groups:
            group["lr"] = 0.1 * shared["factors"][-1]
        return super().step(closure)


class GlobalState(Kind):
    def build_optimizer(self, spec: distroml.JobSpec, model: nn.Module) -> Any:
        return Decaying(model.parameters(), lr=0.1, momentum=0.9)


class Replaced(Kind):
    """Puts another parameter in the place of one during the run, and gives it to the optimizer."""

    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        if dist.step == 5:
            layer = state.model[2]
            layer.weight = nn.Parameter(layer.weight.detach() * 0.5)
            state.optimizer = self.build_optimizer(self.spec, state.model)
        return super().step(state, batch, dist)


class Compiled(Kind):
    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        compiled: Any = torch.compile(super().build_model(spec), backend="aot_eager")
        return compiled  # type: ignore[no-any-return]


class AccumulatesOverSteps(Kind):
    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        dist.backward(self.loss(self.forward(state.module, batch), batch) / 3)
        if (dist.step + 1) % 3 == 0:
            state.optimizer.step()
            state.optimizer.zero_grad()
        return state, {}


class AccumulatesInStep(Kind):
    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        state.optimizer.zero_grad()
        half = len(batch[0]) // 2
        for part in (slice(None, half), slice(half, None)):
            some = (batch[0][part], batch[1][part])
            dist.backward(self.loss(self.forward(state.module, some), some) / 2)
        state.optimizer.step()
        return state, {}


class Clipped(Kind):
    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        state.optimizer.zero_grad()
        dist.backward(100 * self.loss(self.forward(state.module, batch), batch))
        dist.clip(0.5)
        state.optimizer.step()
        return state, {}


class Rivals(Kind):
    """Two networks with an optimizer each; the second one sees the first one's new weights."""

    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        return nn.ModuleDict({"maker": nn.Linear(6, 6), "judge": nn.Linear(6, 3)})

    def build_optimizer(self, spec: distroml.JobSpec, model: nn.Module) -> Any:
        return {name: torch.optim.Adam(part.parameters(), lr=0.02) for name, part in model.items()}

    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        maker, judge = state.model["maker"], state.model["judge"]
        state.optimizer["judge"].zero_grad()
        dist.backward(self.loss(judge(maker(batch[0]).detach()), batch))
        state.optimizer["judge"].step()
        state.optimizer["maker"].zero_grad()
        dist.backward(-self.loss(judge(maker(batch[0])), batch))
        state.optimizer["maker"].step()
        return state, {}


class Scaled(Kind):
    """torch's own GradScaler, kept by the adapter."""

    def init_distributed(self, plan: Any) -> None:
        self.scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, growth_interval=4)

    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        state.optimizer.zero_grad()
        loss = self.loss(self.forward(state.module, batch), batch)
        dist.backward(self.scaler.scale(loss))
        self.scaler.unscale_(state.optimizer)
        dist.clip(0.5)
        self.scaler.step(state.optimizer)
        self.scaler.update()
        return state, {"loss": loss.item(), "scale": self.scaler.get_scale()}


class Averaged(Kind):
    """Keeps a moving average of the weights, and trains towards it."""

    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        model = super().build_model(spec)
        self.average = torch.optim.swa_utils.AveragedModel(
            model, multi_avg_fn=torch.optim.swa_utils.get_ema_multi_avg_fn(0.5)
        )
        return model

    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        state.optimizer.zero_grad()
        with torch.no_grad():
            before = self.average(batch[0])
        outputs = self.forward(state.module, batch)
        dist.backward(self.loss(outputs, batch) + (outputs - before).square().mean())
        state.optimizer.step()
        self.average.update_parameters(state.model)
        return state, {}


class Checkpointed(Kind):
    """Recomputes activations the old way, with one layer twice."""

    def forward(self, module: Any, batch: Any) -> Any:
        inputs = batch[0].requires_grad_()
        hidden = checkpoint(module[0], inputs, use_reentrant=True)
        again = checkpoint(module[0], inputs * 2, use_reentrant=True)
        return module[2](torch.tanh(hidden + again))


class PartlyUsed(Kind):
    """A layer that no step uses, and one that only some do."""

    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        return nn.ModuleList([nn.Linear(6, 3), nn.Linear(6, 3), nn.Linear(6, 3)])

    def build_optimizer(self, spec: distroml.JobSpec, model: nn.Module) -> Any:
        return torch.optim.AdamW(model.parameters(), lr=0.02, weight_decay=0.1)

    def forward(self, module: Any, batch: Any) -> Any:
        scores = module[0](batch[0])
        return scores + module[1](batch[0]) if self.now % 2 else scores

    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        self.now = dist.step
        return super().step(state, batch, dist)


class MovesByHand(Kind):
    """No optimizer at all, and gradients that nobody clears."""

    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        state.model.zero_grad()
        dist.backward(self.loss(self.forward(state.module, batch), batch))
        with torch.no_grad():
            for parameter in state.model.parameters():
                parameter -= 0.1 * parameter.grad
        return state, {}


class Scheduled(Kind):
    """Steps its scheduler itself."""

    def build_scheduler(self, spec: distroml.JobSpec, optimizer: Any) -> Any:
        return torch.optim.lr_scheduler.StepLR(optimizer, step_size=2, gamma=0.5)

    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        result = super().step(state, batch, dist)
        state.scheduler.step()
        return result


class InParts(Kind):
    """The runtime cuts each worker's share of a batch."""

    asks = {"hyperparameters": {"accumulate": 3}}


class ClippedByField(Kind):
    asks = {"hyperparameters": {"clip_norm": 0.3}}

    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        if not hasattr(dist, "group"):  # in a plain loop people do it themselves
            state.optimizer.zero_grad()
            dist.backward(self.loss(self.forward(state.module, batch), batch))
            dist.clip(0.3)
            state.optimizer.step()
            return state, {}
        return super().step(state, batch, dist)


class MixedPrecision(Kind):
    tolerance = 0.05
    asks = {"precision": "bf16"}


class SmallNumbers(Kind):
    """Gradients that float16 could not hold without a scale."""

    tolerance = 0.05
    asks = {"precision": "fp16"}

    def loss(self, outputs: Any, batch: Any) -> Tensor:
        return super().loss(outputs, batch) * 1e-6


class JudgeBeside(Kind):
    """A second model with its optimizer, which the adapter keeps itself."""

    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        self.judge = nn.Linear(3, 3)
        self.judge_optimizer = torch.optim.SGD(self.judge.parameters(), lr=0.1)
        return super().build_model(spec)

    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        state.optimizer.zero_grad()
        self.judge_optimizer.zero_grad()
        dist.backward(self.loss(self.judge(self.forward(state.module, batch)), batch))
        state.optimizer.step()
        self.judge_optimizer.step()
        return state, {}


class GroupAdded(Kind):
    """The optimizer learns of a layer when it is unfrozen."""

    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        model = super().build_model(spec)
        model[0].requires_grad_(False)
        return model

    def build_optimizer(self, spec: distroml.JobSpec, model: nn.Module) -> Any:
        return torch.optim.SGD(model[2].parameters(), lr=0.1, momentum=0.9)

    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        if dist.step == 4:
            state.model[0].requires_grad_(True)
            state.optimizer.add_param_group({"params": state.model[0].parameters(), "lr": 0.05})
        return super().step(state, batch, dist)


class Adagrad(Kind):
    """Has its state from the beginning."""

    def build_optimizer(self, spec: distroml.JobSpec, model: nn.Module) -> Any:
        return torch.optim.Adagrad(model.parameters(), lr=0.1, initial_accumulator_value=0.1)


class RateAsTensor(Kind):
    def build_optimizer(self, spec: distroml.JobSpec, model: nn.Module) -> Any:
        return torch.optim.Adam(model.parameters(), lr=torch.tensor(0.02), foreach=False)


class Critic(Kind):
    """Clamps its weights before each step, as a Wasserstein critic."""

    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        with torch.no_grad():
            for parameter in state.model.parameters():
                parameter.clamp_(-0.3, 0.3)
        return super().step(state, batch, dist)


KINDS = [
    one for one in list(globals().values()) if isinstance(one, type) and issubclass(one, Kind)
][1:]
