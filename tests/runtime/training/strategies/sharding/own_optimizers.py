"""Optimizers as users write them, and a small job for them that each strategy can train."""

from __future__ import annotations

import random
from collections import defaultdict
from typing import Any

import torch
from torch import Tensor, nn, optim

import distroml
from tests.runtime.worker.trained_kinds import points

WARM_UP = 3


class Job(distroml.FrameworkAdapter):
    asks: dict[str, Any] = {}
    make: Any

    def build_model(self, spec: Any) -> nn.Module:
        torch.manual_seed(0)
        layers = nn.Linear(6, 17), nn.LayerNorm(17), nn.Linear(17, 9), nn.Tanh(), nn.Linear(9, 3)
        return nn.Sequential(*layers)

    def build_dataset(self, spec: Any) -> Any:
        return points()

    def build_optimizer(self, spec: Any, model: nn.Module) -> Any:
        return type(self).make(list(model.parameters()))

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return {"2": "colwise", "4": "rowwise"}


def job_with(make: Any, **members: Any) -> type[Job]:
    return type("Job", (Job,), {"make": make, **members})


class Descent(optim.Optimizer):
    """With momentum, a count for each parameter and no ``lr``."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        self.prepare([one for one in self.param_groups[0]["params"] if one.grad is not None])
        for place, parameter in enumerate(self.param_groups[0]["params"]):
            if parameter.grad is None:
                continue
            state = self.state[parameter]
            state["count"] = state.get("count", 0) + 1
            momentum = state.setdefault("momentum", torch.zeros(parameter.shape))
            momentum.mul_(0.5).add_(parameter.grad)
            parameter.sub_(self.change(place, parameter, momentum), alpha=0.1 / state["count"])

    def prepare(self, parameters: list[Tensor]) -> None:
        pass

    def change(self, place: int, parameter: Tensor, momentum: Tensor) -> Tensor:
        return momentum


class Knowing(Descent):
    """Knows its parameters in each way there is."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters)
        self.exempt = {one for one in parameters if one.dim() == 1}
        self.by_id = {id(one): 1 + at / 4 for at, one in enumerate(parameters)}
        self.by_place = [0.9**at for at in range(len(parameters))]
        self.is_last = lambda one: one is parameters[-2]
        parameters[4].gain = 2.0

    def change(self, place: int, parameter: Tensor, momentum: Tensor) -> Tensor:
        factor = self.by_id[id(parameter)] * self.by_place[place] * getattr(parameter, "gain", 1)
        factor *= parameter.shape[-1] ** -0.25 * (1 + self.is_last(parameter))
        return factor * momentum + (0 if parameter in self.exempt else 0.1 * parameter)


class Careless(optim.Optimizer):
    """Takes each parameter to have a gradient, counts its steps, and assigns to ``data``."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, {"lr": None, "steps": 0})
        self.rates = [0.02 * (1 + at) for at in range(len(parameters))]
        for one in parameters:
            self.state[one]["total"] = torch.full_like(one, 0.01)

    def step(self, closure: Any = None) -> None:
        (group,) = self.param_groups
        group["steps"] += 1
        for parameter, rate in zip(group["params"], self.rates, strict=True):
            total = self.state[parameter]["total"].add_(parameter.grad.data)
            parameter.data = parameter.data - rate / group["steps"] * total


class Trusting(Descent):
    """As LARS, with numbers of Python."""

    def change(self, place: int, parameter: Tensor, momentum: Tensor) -> Tensor:
        return momentum * (0.1 + float(parameter.norm())) / (1 + momentum.norm().item())


class Stacking(Descent):
    """The same with one tensor for the norms of all parameters."""

    def prepare(self, parameters: list[Tensor]) -> None:
        self.trust = {}
        if parameters:
            norms = torch.stack([one.norm() for one in parameters])
            self.trust = dict(zip(parameters, self.rates(norms), strict=True))

    def rates(self, norms: Tensor) -> Tensor:
        return torch.where(norms > 0, norms, 1.0).clamp_(max=2)

    def change(self, place: int, parameter: Tensor, momentum: Tensor) -> Tensor:
        return momentum * self.trust[parameter]


class Comparing(Stacking):
    def rates(self, norms: Tensor) -> Tensor:
        return norms / norms.max()


class Counting(Descent):
    """Each parameter that has a gradient gets a lower rate than the one before."""

    def prepare(self, parameters: list[Tensor]) -> None:
        self.factors = {one: 0.5**at for at, one in enumerate(parameters)}

    def change(self, place: int, parameter: Tensor, momentum: Tensor) -> Tensor:
        return momentum * self.factors[parameter]


class Lookahead:
    """No ``Optimizer``; it keeps its slow weights in the state of the inner one."""

    def __init__(self, parameters: Any, kind: Any = None) -> None:
        self.inner = kind(parameters) if kind else optim.SGD(parameters, lr=0.1, momentum=0.5)
        self.param_groups = self.inner.param_groups

    @property
    def state(self) -> Any:
        return self.inner.state

    def zero_grad(self, set_to_none: bool = True) -> None:
        self.inner.zero_grad(set_to_none)

    def state_dict(self) -> Any:
        return self.inner.state_dict()

    def load_state_dict(self, saved: Any) -> None:
        self.inner.load_state_dict(saved)
        self.param_groups = self.inner.param_groups

    def step(self) -> None:
        self.inner.step()
        for group in self.param_groups:
            group["steps"] = group.get("steps", 0) + 1
            for parameter in group["params"] if group["steps"] % 2 else ():
                slow = self.state[parameter].setdefault("slow", parameter.data.clone())
                parameter.data.copy_(slow.lerp_(parameter.data, 0.5))


class LookaheadWithState(Lookahead, optim.Optimizer):
    """Keeps them in a state of its own."""

    state: Any = None

    def __init__(self, parameters: Any, kind: Any = None) -> None:
        super().__init__(parameters, kind)
        self.state, self.defaults = defaultdict(dict), self.inner.defaults

    def state_dict(self) -> Any:
        slow = enumerate(self.param_groups[0]["params"])
        own = {at: self.state[one] for at, one in slow if one in self.state}
        return self.inner.state_dict() | {"slow": own}

    def load_state_dict(self, saved: Any) -> None:
        super().load_state_dict(saved)
        parameters = self.param_groups[0]["params"]
        self.state = defaultdict(dict, {parameters[at]: one for at, one in saved["slow"].items()})


class UnitRows(Descent):
    def change(self, place: int, parameter: Tensor, momentum: Tensor) -> Tensor:
        return momentum / momentum.norm(dim=1, keepdim=True) if momentum.dim() == 2 else momentum


def late(kind: type[Descent]) -> type[Descent]:
    """An optimizer that shows its manner only after a warm-up."""

    class Late(kind):  # type: ignore[valid-type, misc]
        steps = 0

        def prepare(self, parameters: list[Tensor]) -> None:
            self.steps += 1
            if self.steps > WARM_UP:
                super().prepare(parameters)

        def change(self, place: int, parameter: Tensor, momentum: Tensor) -> Any:
            return super().change(place, parameter, momentum) if self.steps > WARM_UP else momentum

    return type(kind.__name__, (Late,), {})


class Clipping(Descent):
    def prepare(self, parameters: list[Tensor]) -> None:
        nn.utils.clip_grad_norm_(parameters, 0.1)


class ClipsInPython(Descent):
    def prepare(self, parameters: list[Any]) -> None:
        self.norms = [one.grad.norm().item() for one in parameters]

    def change(self, place: int, parameter: Tensor, momentum: Tensor) -> Tensor:
        return momentum / max(1e9, sum(self.norms))


class Adapting(Descent):
    """Its rate goes by all that it has seen."""

    seen = 1.0

    def change(self, place: int, parameter: Tensor, momentum: Tensor) -> Tensor:
        self.seen += float(momentum.norm())
        return momentum / self.seen


class Noisy(Descent):
    def change(self, place: int, parameter: Tensor, momentum: Tensor) -> Tensor:
        return momentum + torch.randn_like(momentum)


class Dropping(Descent):
    def change(self, place: int, parameter: Tensor, momentum: Tensor) -> Tensor:
        return momentum * (random.random() < 0.5)


class KeepsOutside(Descent):
    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters)
        self.totals: dict[int, Tensor] = {}

    def change(self, place: int, parameter: Tensor, momentum: Tensor) -> Tensor:
        return self.totals.setdefault(place, torch.zeros_like(momentum)).add_(momentum)


class SavesOutside(KeepsOutside):
    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"totals": self.totals}


class Averaging(Descent):
    """Keeps an average of the weights for others to read."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters)
        self.averages = [one.detach().clone() for one in parameters]

    def change(self, place: int, parameter: Tensor, momentum: Tensor) -> Tensor:
        self.averages[place].lerp_(parameter, 0.1)
        return momentum


class WithMasters(Descent):
    """Updates copies that are attributes of the parameters."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters)
        for one in parameters:
            one.master = one.detach().double()

    def change(self, place: int, parameter: Any, momentum: Tensor) -> Any:
        return parameter - parameter.master.sub_(momentum).float()


class Wrapping(Job):
    make = Lookahead


class Layered(Job):
    @staticmethod
    def make(parameters: Any) -> Any:
        return LookaheadWithState(parameters, Knowing)


class Relative(Job):
    @staticmethod
    def make(parameters: Any) -> Any:
        from transformers.optimization import Adafactor

        return Adafactor(parameters)
