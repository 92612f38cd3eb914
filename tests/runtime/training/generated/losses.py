"""Losses of scores [samples, positions, VOCABULARY], as people write them."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from tests.runtime.training.generated.data import IGNORED, PAD, VOCABULARY


class Loss(NamedTuple):
    mean: Callable[[Tensor, Tensor], Tensor]
    count: Callable[[Tensor], Tensor] | None = None
    """What it is a mean over, from the targets; None: over the samples."""


def _entropy(scores: Tensor, targets: Tensor, **options: object) -> Tensor:
    return functional.cross_entropy(scores.flatten(0, 1), targets.flatten(), **options)


def _each(scores: Tensor, targets: Tensor) -> Tensor:
    return _entropy(scores, targets, reduction="none").view(targets.shape)


def _tokens(targets: Tensor) -> Tensor:
    return (targets != IGNORED).sum()


def _class_weights() -> Tensor:
    return torch.linspace(0.2, 3.0, VOCABULARY)


def _by_hand(scores: Tensor, targets: Tensor) -> Tensor:
    mask = targets != IGNORED
    picked = scores.log_softmax(-1).gather(-1, targets.clamp(min=0)[..., None])[..., 0]
    return -(picked * mask).sum() / mask.sum()


def _selected(scores: Tensor, targets: Tensor) -> Tensor:
    mask = targets != IGNORED
    return functional.cross_entropy(scores[mask], targets[mask])


def _with_z(scores: Tensor, targets: Tensor) -> Tensor:
    z = scores.logsumexp(-1)[targets != IGNORED].square().mean()
    return _entropy(scores, targets) + 0.05 * z


def _per_text(scores: Tensor, targets: Tensor) -> Tensor:
    return (_each(scores, targets).sum(1) / (targets != IGNORED).sum(1).clamp(min=1)).mean()


def _label(targets: Tensor) -> Tensor:
    return targets[:, 1].clamp(min=0)


LOSSES = {
    "default": Loss(_entropy, _tokens),
    "module": Loss(lambda s, t: nn.CrossEntropyLoss()(s.mT, t), _tokens),
    "smoothed": Loss(lambda s, t: _entropy(s, t, label_smoothing=0.1), _tokens),
    "ignore_zero": Loss(lambda s, t: _entropy(s, t.clamp(min=PAD), ignore_index=PAD), _tokens),
    "nll": Loss(lambda s, t: functional.nll_loss(s.log_softmax(-1).mT, t), _tokens),
    "shifted": Loss(lambda s, t: _entropy(s[:, :-1], t[:, 1:]), lambda t: _tokens(t[:, 1:])),
    "class_weights": Loss(
        lambda s, t: _entropy(s, t, weight=_class_weights().to(s.dtype)),
        lambda t: _class_weights()[t[t != IGNORED]].sum(),
    ),
    "by_hand": Loss(_by_hand, _tokens),
    "clamped_count": Loss(lambda s, t: _each(s, t).sum() / _tokens(t).clamp(min=1), _tokens),
    "sum_over_count": Loss(lambda s, t: _entropy(s, t, reduction="sum") / _tokens(t), _tokens),
    "selected": Loss(_selected, _tokens),
    "with_z": Loss(_with_z, _tokens),
    "per_text": Loss(_per_text),
    "classes": Loss(lambda s, t: functional.cross_entropy(s[:, 1], _label(t))),
    "weighted_classes": Loss(
        lambda s, t: functional.cross_entropy(s[:, 1], _label(t), _class_weights().to(s.dtype)),
        lambda t: _class_weights()[_label(t)].sum(),
    ),
    "squares": Loss(lambda s, t: functional.mse_loss(s[:, 1, 0], _label(t).to(s.dtype) / 10)),
}
