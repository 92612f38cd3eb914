"""Torch's optimizers and people's own, their groups of parameters, and schedulers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn, optim
from torch.optim import lr_scheduler

RATE, ADAPTIVE_RATE, DECAY = 0.1, 0.01, 0.1
EPSILON = 1e-4
"""Large, or Adam would make whole steps of gradients that are only rounding."""
Groups = list[dict[str, Any]]


class Descent(optim.Optimizer):
    """Subclasses say in which direction."""

    def __init__(self, groups: Groups, **defaults: Any) -> None:
        super().__init__(groups, defaults or {"lr": RATE})
        for _, parameter in self.members():
            self.meet(parameter)

    def members(self) -> Iterator[tuple[dict[str, Any], Tensor]]:
        return ((group, one) for group in self.param_groups for one in group["params"])

    def meet(self, parameter: Tensor) -> None:
        """Called by the constructor."""

    def direction(self, parameter: Tensor) -> Tensor:
        return parameter.grad

    def move(self, parameter: Tensor, group: dict[str, Any]) -> None:
        parameter.sub_(self.direction(parameter), alpha=group["lr"])

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        for group, parameter in self.members():
            if parameter.grad is not None:
                self.move(parameter, group)


def _unit(gradient: Tensor, dim: int | None) -> Tensor:
    return 0.2 * gradient / (gradient.norm(dim=dim, keepdim=True) + 1e-3)


class UnitRows(Descent):
    def direction(self, parameter: Tensor) -> Tensor:
        return _unit(parameter.grad, 1) if parameter.dim() == 2 else parameter.grad


class UnitColumns(Descent):
    def direction(self, parameter: Tensor) -> Tensor:
        return _unit(parameter.grad, 0) if parameter.dim() == 2 else parameter.grad


class Trust(Descent):
    """As LARS."""

    def direction(self, parameter: Tensor) -> Tensor:
        return _unit(parameter.grad, None) * parameter.norm()


class OnlyLarge(Descent):
    """Elementwise for all matrices but the embedding's size."""

    def direction(self, parameter: Tensor) -> Tensor:
        return _unit(parameter.grad, None) if parameter.numel() in (88, 96) else parameter.grad


class Later(Descent):
    """Elementwise in its first steps."""

    def direction(self, parameter: Tensor) -> Tensor:
        state = self.state[parameter]
        state["step"] = state.get("step", 0) + 1
        return _unit(parameter.grad, None) if state["step"] > 3 else parameter.grad


class ByDimensions(Descent):
    """Elementwise, but only matrices decay."""

    def direction(self, parameter: Tensor) -> Tensor:
        return parameter.grad + DECAY * parameter if parameter.dim() > 1 else parameter.grad


class Exempting(Descent):
    def __init__(self, groups: Groups) -> None:
        super().__init__(groups)
        self.exempt = {one for _, one in self.members() if one.dim() < 2}

    def direction(self, parameter: Tensor) -> Tensor:
        return parameter.grad if parameter in self.exempt else parameter.grad + DECAY * parameter


class ById(Descent):
    def __init__(self, groups: Groups) -> None:
        super().__init__(groups)
        self.factors = {id(one): 0.5 + at % 3 for at, (_, one) in enumerate(self.members())}

    def direction(self, parameter: Tensor) -> Tensor:
        return parameter.grad * self.factors.get(id(parameter), 1.0)


class ByMark(Descent):
    """Reads an attribute of the parameter, as those of muP do."""

    def direction(self, parameter: Tensor) -> Tensor:
        return parameter.grad * getattr(parameter, "rate_factor", 1.0)


class Masters(Descent):
    def meet(self, parameter: Tensor) -> None:
        self.state[parameter]["master"] = parameter.detach().to(torch.float64, copy=True)

    def move(self, parameter: Tensor, group: dict[str, Any]) -> None:
        parameter.copy_(self.state[parameter]["master"].sub_(parameter.grad, alpha=group["lr"]))


class Anchored(Descent):
    """Decays towards the first weights."""

    def meet(self, parameter: Tensor) -> None:
        self.state[parameter]["first"] = parameter.detach().clone()

    def direction(self, parameter: Tensor) -> Tensor:
        return parameter.grad + parameter - self.state[parameter]["first"]


class AnchoredAside(Descent):
    """The same, with the first weights outside of its state."""

    def __init__(self, groups: Groups) -> None:
        super().__init__(groups)
        self.first = {one: one.detach().clone() for _, one in self.members()}

    def direction(self, parameter: Tensor) -> Tensor:
        return parameter.grad + parameter - self.first[parameter]


class Counting(Descent):
    """Counts its steps in its groups, and warms up by that."""

    def move(self, parameter: Tensor, group: dict[str, Any]) -> None:
        parameter.sub_(parameter.grad, alpha=group["lr"] * min(1, group["count"] / 4))

    def step(self, closure: None = None) -> None:
        for group in self.param_groups:
            group["count"] = group.get("count", 0) + 1
        super().step()


class WholeNorm(Descent):
    """Divides by the norm of all gradients."""

    def direction(self, parameter: Tensor) -> Tensor:
        squares = sum(one.grad.square().sum() for _, one in self.members() if one.grad is not None)
        return parameter.grad / (squares.sqrt() + 0.1)


class Relative(Descent):
    """Has no learning rate."""

    def move(self, parameter: Tensor, group: dict[str, Any]) -> None:
        parameter.sub_(parameter.grad * parameter.square().mean().sqrt(), alpha=0.3)


class Signs(Descent):
    """Elementwise, and says so."""

    distroml_updates_by = "element"

    def direction(self, parameter: Tensor) -> Tensor:
        mean = self.state[parameter].setdefault("mean", torch.zeros_like(parameter))
        return 0.1 * (20 * mean.lerp_(parameter.grad, 0.5)).tanh()


class DeclaredRows(UnitRows):
    distroml_updates_by = "row"


class Factored(Descent):
    """Its state has other shapes than the parameter."""

    def direction(self, parameter: Tensor) -> Tensor:
        if parameter.dim() != 2:
            return parameter.grad
        state, gradient = self.state[parameter], parameter.grad
        state["columns"] = state.get("columns", 0.1) + gradient.square().sum(0)
        return 0.3 * gradient / state["columns"].sqrt()


# Once a process has made an SGD, torch runs the hooks of its subclasses twice. So all processes make one.
optim.SGD([torch.zeros(1)])


class Centralized(optim.SGD):
    """One of torch's, with a step of its own."""

    def step(self, closure: None = None) -> None:
        for group in self.param_groups:
            for one in group["params"]:
                if one.grad is not None and one.dim() == 2:
                    one.grad -= one.grad.mean(1, keepdim=True)
        super().step()


class InLists(Descent):
    """Keeps its momentum in a list, which its state_dict has."""

    def __init__(self, groups: Groups) -> None:
        super().__init__(groups)
        self.places = {one: at for at, (_, one) in enumerate(self.members())}
        self.speeds = [torch.zeros_like(one) for one in self.places]

    def direction(self, parameter: Tensor) -> Tensor:
        return self.speeds[self.places[parameter]].mul_(0.5).add_(parameter.grad)

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"speeds": self.speeds}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict({name: state[name] for name in ("state", "param_groups")})
        self.speeds = [one.clone() for one in state["speeds"]]


class Lookahead(optim.Optimizer):
    """Wraps another optimizer."""

    def __init__(self, groups: Groups) -> None:
        self.inner = optim.SGD(groups, RATE, momentum=0.5)
        super().__init__(self.inner.param_groups, self.inner.defaults)
        self.inner.state = self.state

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        self.inner.param_groups, self.inner.state = self.param_groups, self.state
        moved = [p for group in self.param_groups for p in group["params"] if p.grad is not None]
        for one in moved:
            self.state[one].setdefault("slow", one.clone())
        self.inner.step()
        for one in moved:
            one.lerp_(self.state[one]["slow"].lerp_(one, 0.5), 0.5)


def _hooked(groups: Groups) -> optim.Optimizer:
    """Torch's own, with a hook that looks at whole gradients."""

    def normalize(optimizer: optim.Optimizer, *_: object) -> None:
        for one in (one for group in optimizer.param_groups for one in group["params"]):
            if one.grad is not None:
                one.grad.copy_(_unit(one.grad, None))

    optimizer = optim.SGD(groups, RATE)
    optimizer.register_step_pre_hook(normalize)
    return optimizer


def _adaptive(kind: type[optim.Optimizer], **options: Any) -> Callable[[Groups], optim.Optimizer]:
    return lambda groups: kind(groups, lr=ADAPTIVE_RATE, eps=EPSILON, **options)


def _two(groups: Groups) -> list[optim.Optimizer]:
    every = [one for group in groups for one in group["params"]]
    matrices = optim.SGD([one for one in every if one.dim() == 2], RATE, momentum=0.5)
    return [matrices, _adaptive(optim.AdamW)([{"params": [p for p in every if p.dim() != 2]}])]


OF_TORCH: dict[str, Callable[[Groups], Any]] = {
    "sgd": lambda groups: optim.SGD(groups, RATE),
    "nesterov": lambda groups: optim.SGD(groups, RATE, 0.8, weight_decay=DECAY, nesterov=True),
    "adamw": _adaptive(optim.AdamW, weight_decay=DECAY),
    "fused_adamw": _adaptive(optim.AdamW, fused=True),
    "amsgrad": _adaptive(optim.Adam, amsgrad=True, foreach=True),
    "nadam": _adaptive(optim.NAdam),
    "rmsprop": _adaptive(optim.RMSprop, momentum=0.5),
    "adagrad": _adaptive(optim.Adagrad, initial_accumulator_value=0.01),
    "asgd": lambda groups: optim.ASGD(groups, RATE, t0=1),
    "adafactor": lambda groups: optim.Adafactor(groups, 0.03, eps=(1e-4, 1e-3)),
    "tensor_rate": lambda groups: optim.AdamW(groups, torch.tensor(ADAPTIVE_RATE), eps=EPSILON),
    "two": _two,
    "of_spec": lambda groups: optim.SGD(groups, RATE, momentum=0.5, weight_decay=DECAY),
}
OWN: dict[str, Callable[[Groups], Any]] = {
    "unit_rows": UnitRows,
    "unit_columns": UnitColumns,
    "trust": Trust,
    "only_large": OnlyLarge,
    "later": Later,
    "by_dimensions": ByDimensions,
    "exempting": Exempting,
    "by_id": ById,
    "by_mark": ByMark,
    "masters": Masters,
    "anchored": Anchored,
    "anchored_aside": AnchoredAside,
    "counting": Counting,
    "signs": Signs,
    "declared_rows": DeclaredRows,
    "factored": Factored,
    "centralized": lambda groups: Centralized(groups, RATE, momentum=0.5),
    "in_lists": InLists,
    "lookahead": Lookahead,
    "hooked": _hooked,
    "whole_norm": WholeNorm,
    "rate_none": lambda groups: Relative(groups, lr=None),
    "no_rate": lambda groups: Relative(groups, relative=True),
}
OPTIMIZERS = OF_TORCH | OWN
WITHOUT_RATE = ("rate_none", "no_rate")
NOT_ELEMENTWISE = (
    *WITHOUT_RATE, "unit_rows", "unit_columns", "declared_rows", "trust", "only_large", "later", "factored", "centralized",
    "anchored_aside", "in_lists", "whole_norm",
)  # fmt: skip
"""Or they keep whole tensors."""


def _by_decay(model: nn.Module) -> Groups:
    named = dict(model.named_parameters())
    exempt = [name for name in named if name.endswith("bias") or "norm" in name]
    decaying = [one for name, one in named.items() if name not in exempt]
    return [{"params": decaying}, {"params": [named[n] for n in exempt], "weight_decay": 0.0}]


def _by_depth(model: nn.Module) -> Groups:
    every = list(model.parameters())
    return [{"params": every[:3], "lr": 0.003}, {"params": every[3:]}]


GROUPS: dict[str, Callable[[nn.Module], Groups]] = {
    "one": lambda model: [{"params": list(model.parameters())}],
    "trained": lambda model: [{"params": [p for p in model.parameters() if p.requires_grad]}],
    "reversed": lambda model: [{"params": list(model.parameters())[::-1]}],
    "named": lambda model: [{"params": list(model.named_parameters())}],
    "by_decay": _by_decay,
    "by_depth": _by_depth,
    "with_empty": lambda model: [{"params": list(model.parameters())}, {"params": []}],
    "some": lambda model: [{"params": list(model.parameters())[2:]}],
}


def _warm_then_cosine(optimizer: optim.Optimizer) -> lr_scheduler.LRScheduler:
    warm = lr_scheduler.LinearLR(optimizer, 0.3, total_iters=2)
    return lr_scheduler.SequentialLR(
        optimizer, [warm, lr_scheduler.CosineAnnealingLR(optimizer, 5)], [2]
    )


SCHEDULERS: dict[str, Callable[[optim.Optimizer], Any]] = {
    "steps": lambda one: lr_scheduler.StepLR(one, 2, 0.5),
    "lambda": lambda one: lr_scheduler.LambdaLR(one, lambda step: min(1.0, step / 2)),
    "sequential": _warm_then_cosine,
    "plateau": lambda one: lr_scheduler.ReduceLROnPlateau(one, patience=0, threshold=0.5),
    "by_hand": lambda one: lr_scheduler.ExponentialLR(one, 0.7),
}
