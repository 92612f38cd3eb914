"""Habits of models that have broken mixed precision or overlap in other frameworks. Each names the report that it comes from."""

from __future__ import annotations

import torch
from torch import nn

from distroml.runtime.training.strategies.fsdp import casts
from tests.runtime.training.strategies.fsdp_adapters import WIDTH, Apart, Plain


class _NoGradient(torch.autograd.Function):
    @staticmethod
    def forward(context, values, weight):
        return values + weight[0]

    @staticmethod
    def backward(context, gradient):
        return gradient, None


class WithoutGradient(nn.Linear):
    def forward(self, x):
        return _NoGradient.apply(x, self.weight) + self.bias


class Scaled(nn.Linear):
    def __init__(self, *sizes):
        super().__init__(*sizes)
        self.register_buffer("scale", torch.rand(WIDTH))

    def forward(self, x):
        return super().forward(x * self.scale)


class Layers(Apart):
    middle = nn.Linear

    def init_distributed(self, plan):
        Plain.init_distributed(self, plan)
        super().init_distributed(plan)
        casts.MIN_ELEMENTS = 0

    def build_model(self, spec):
        return nn.Sequential(*(kind(WIDTH, WIDTH) for kind in (nn.Linear, self.middle, nn.Linear)))


class UnfrozenLater(Layers):
    """https://github.com/pytorch/pytorch/issues/186998"""

    def train_step(self, state, batch, dist):
        state.model[1].requires_grad_(dist.step >= 2)
        return super().train_step(state, batch, dist)


class ForwardWithoutBackward(Layers):
    """https://github.com/pytorch/pytorch/issues/104504"""

    def forward(self, module, batch):
        module(batch[0])
        module.eval()(batch[0])
        assert all(values.isfinite().all() for values in module[1].state_dict().values())
        return module.train()(batch[0])


class UsedInSomeMicroBatches(Layers):
    """https://github.com/pytorch/pytorch/issues/196996"""

    def forward(self, module, batch):
        hidden = module[0](batch[0])
        return module[1](hidden) if batch[0][0, 0] > 0.5 else hidden


class WideBuffer(Layers):
    """https://github.com/NVIDIA-NeMo/Automodel/pull/2419"""

    middle = Scaled


class HeadTwice(Layers):
    """https://github.com/pytorch/pytorch/issues/94857"""

    def forward(self, module, batch):
        teacher = module[2](module[0](batch[0])).detach()
        return module[2](module[1](batch[0])) - teacher


class Tied(Layers):
    """https://github.com/deepspeedai/DeepSpeed/issues/684"""

    def build_model(self, spec):
        model = super().build_model(spec)
        model[2].weight = model[0].weight
        return model


class GradientIsNone(Layers):
    """https://github.com/NVIDIA/Megatron-LM/issues/879"""

    middle = WithoutGradient


class ClearsGradient(Apart):
    def build_model(self, spec):
        model = super().build_model(spec)
        model[0].weight.register_post_accumulate_grad_hook(
            lambda weight: setattr(weight, "grad", None)
        )
        return model
