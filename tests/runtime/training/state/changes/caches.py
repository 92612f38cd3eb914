"""Layers that keep a cache or a lazy setup in several attributes, and an adapter whose inputs get longer."""

from typing import Any

import torch
from torch import Tensor, nn

from tests.runtime.training.state.changes.kinds import Base


def angles(length: int, width: int = 8) -> Tensor:
    return torch.outer(torch.arange(1.0, length + 1), torch.linspace(0.1, 1, width))


class LengthAndTable(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.length, self.cos = 0, None

    def forward(self, inputs: Tensor) -> Tensor:
        if len(inputs) > self.length:
            self.length = len(inputs)
            self.cos = angles(self.length).cos()
        return inputs * self.cos[: len(inputs)]


class TwoTables(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.cos = self.sin = None

    def forward(self, inputs: Tensor) -> Tensor:
        if self.cos is None or len(self.cos) != len(inputs):
            self.cos = angles(len(inputs)).cos()
            self.sin = angles(len(inputs)).sin()
        return inputs * self.cos + self.sin


class TwoDicts(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.cos, self.sin = {}, {}

    def forward(self, inputs: Tensor) -> Tensor:
        length = len(inputs)
        if length not in self.cos:
            self.cos[length] = angles(length).cos()
            self.sin[length] = angles(length).sin()
        return inputs * self.cos[length] + self.sin[length]


class LengthAndBuffer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.fill(1)

    def fill(self, length: int) -> None:
        self.length = length
        self.register_buffer("cos", angles(length).cos(), persistent=False)

    def forward(self, inputs: Tensor) -> Tensor:
        if len(inputs) > self.length:
            self.fill(len(inputs))
        return inputs * self.cos[: len(inputs)]


class LargeTable(LengthAndTable):
    """A layer whose table is too large to copy in every step, and is rebuilt after an early return."""

    def fill(self, length: int) -> None:
        if length == self.length:
            return
        self.length = length
        self.cos = angles(length, 2**18).cos()

    def forward(self, inputs: Tensor) -> Tensor:
        self.fill(len(inputs))
        return inputs * self.cos[:, :8]


class FlagAndTable(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.is_ready, self.cos = False, None

    def forward(self, inputs: Tensor) -> Tensor:
        if not self.is_ready:
            self.cos = angles(8, inputs.shape[1]).cos()
            self.is_ready = True
        return inputs * self.cos[: len(inputs)]


class FlagAndHook(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.is_ready, self.inner = False, nn.Identity()

    def forward(self, inputs: Tensor) -> Tensor:
        if not self.is_ready:
            self.handle = self.inner.register_forward_hook(lambda *call: call[-1].clamp(-0.3, 0.3))
            self.is_ready = True
        return self.inner(inputs)


class Lengthening(Base):
    """An adapter that calls the model twice per step, and lengthens the input between the calls of step 3."""

    def layer(self) -> nn.Module:
        return globals()[self.spec.model_options["layer"]]()

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        state.optimizer.zero_grad()
        loss = 0
        for length in (2 + (dist.step > 3), 2 + (dist.step >= 3)):
            outputs = state.module(batch[0][:length])
            loss = loss + nn.functional.cross_entropy(outputs, batch[1][:length])
        dist.backward(loss)
        state.optimizer.step()
