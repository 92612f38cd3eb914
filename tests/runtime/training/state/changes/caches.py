"""Layers that keep a cache or a lazy setup in several attributes, and an adapter whose sequence length varies."""

import logging
from contextlib import ExitStack
from functools import partial
from operator import methodcaller
from typing import Any

import torch
from torch import Tensor, nn

from tests.runtime.training.state.changes.kinds import Base, points, with_layer


def angles(length: int, width: int = 8) -> Tensor:
    return torch.outer(torch.arange(1.0, length + 1), torch.linspace(0.1, 1, width))


class LengthAndTable(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.length, self.cos = 0, None

    def forward(self, inputs: Tensor) -> Tensor:
        if inputs.shape[1] > self.length:
            self.length = inputs.shape[1]
            self.cos = angles(self.length).cos()
        return inputs * self.cos[: inputs.shape[1]]


class TwoTables(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.cos = self.sin = None

    def forward(self, inputs: Tensor) -> Tensor:
        if self.cos is None or len(self.cos) != inputs.shape[1]:
            self.cos = angles(inputs.shape[1]).cos()
            self.sin = angles(inputs.shape[1]).sin()
        return inputs * self.cos + self.sin


class TwoConstants(TwoTables):
    def forward(self, inputs: Tensor) -> Tensor:
        if self.cos is None:
            self.cos, self.sin = angles(1).cos(), angles(1).sin()
        return inputs * self.cos + self.sin


class TwoDicts(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.cos, self.sin = {}, {}

    def forward(self, inputs: Tensor) -> Tensor:
        length = inputs.shape[1]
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
        if inputs.shape[1] > self.length:
            self.fill(inputs.shape[1])
        return inputs * self.cos[: inputs.shape[1]]


class LargeTable(LengthAndTable):
    """A layer whose table is too large to copy in every step, and is rebuilt after an early return."""

    def fill(self, length: int) -> None:
        if length == self.length:
            return
        self.length = length
        self.cos = angles(length, 2**18).cos()

    def forward(self, inputs: Tensor) -> Tensor:
        self.fill(inputs.shape[1])
        return inputs * self.cos[:, :8]


class FlagAndTable(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.is_ready, self.cos = False, None

    def forward(self, inputs: Tensor) -> Tensor:
        if not self.is_ready:
            self.cos = angles(8, inputs.shape[2]).cos()
            self.is_ready = True
        return inputs * self.cos[: inputs.shape[1]]


class PrivateLength(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self._fill(2)

    def _fill(self, length: int) -> None:
        self._length = length
        self.register_buffer("cos", angles(length).cos(), persistent=False)

    def forward(self, inputs: Tensor) -> Tensor:
        if inputs.shape[1] != self._length:
            self._fill(inputs.shape[1])
        return inputs * self.cos


class BufferAndMask(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self._length, self.mask = 0, None
        self.register_buffer("cos", None, persistent=False)

    def forward(self, inputs: Tensor) -> Tensor:
        length = inputs.shape[1]
        if length > self._length:
            self._length = length
            self.cos, self.mask = angles(length).cos(), torch.ones(length, length).tril()
        return self.mask[:length, :length] @ (inputs * self.cos[:length])


class LengthInDict(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.sizes = {"length": 0}
        self.register_buffer("cos", None, persistent=False)

    def forward(self, inputs: Tensor) -> Tensor:
        if inputs.shape[1] != self.sizes["length"]:
            self.sizes["length"] = inputs.shape[1]
            self.cos = angles(inputs.shape[1]).cos()
        return inputs * self.cos


class ScaledOnceGrown(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.length, self.cos, self.scale = 3, angles(3).cos(), 1.0

    def forward(self, inputs: Tensor) -> Tensor:
        if inputs.shape[1] > self.length:
            self.length, self.scale = inputs.shape[1], 1.5
            self.cos = angles(self.length).cos()
        return inputs * self.cos[: inputs.shape[1]] * self.scale


class ResizedInPlace(LengthAndBuffer):
    def __init__(self) -> None:
        super().__init__()
        self.fill(4)

    def forward(self, inputs: Tensor) -> Tensor:
        if inputs.shape[1] != self.length:
            self.length = inputs.shape[1]
            self.cos.data = angles(self.length).cos()
        return inputs * self.cos.clone()


class ReturnedTables(LengthAndTable):
    """A layer that assigns its table again in every call, from the method that maintains it."""

    def table(self, length: int) -> Tensor:
        if length != self.length:
            self.length, self.cos = length, angles(length).cos()
        return self.cos

    def forward(self, inputs: Tensor) -> Tensor:
        self.cos = self.table(inputs.shape[1])
        return inputs * self.cos


class OnlyBuffer(nn.Module):
    is_persistent = False

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("cos", None, persistent=self.is_persistent)

    def forward(self, inputs: Tensor) -> Tensor:
        if self.cos is None or len(self.cos) != inputs.shape[1]:
            self.cos = angles(inputs.shape[1]).cos()
        return inputs * self.cos


class OnlyPersistentBuffer(OnlyBuffer):
    is_persistent = True


class LengthInBuffer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("length", torch.tensor(0), persistent=False)
        self.register_buffer("cos", None, persistent=False)

    def forward(self, inputs: Tensor) -> Tensor:
        if inputs.shape[1] != self.length.item():
            self.length.fill_(inputs.shape[1])
            self.cos = angles(inputs.shape[1]).cos()
        return inputs * self.cos


class LengthFromMaximum(LengthAndBuffer):
    def forward(self, inputs: Tensor) -> Tensor:
        last = inputs.isfinite().cumsum(1).max()
        if last > self.length:
            self.fill(last)
        return inputs * self.cos[: inputs.shape[1]]


class PersistentToMaximum(LengthFromMaximum):
    def fill(self, length: int) -> None:
        self.length = length
        self.register_buffer("cos", angles(length).cos())


class HiddenCache(LengthAndBuffer):
    """A layer that rebuilds its table in a way that the source does not show."""

    def forward(self, inputs: Tensor) -> Tensor:
        if len(self.cos) != inputs.shape[1]:
            methodcaller("register_buffer", "cos", angles(inputs.shape[1]).cos(), False)(self)
        return inputs * self.cos


class Rows(nn.Module):
    """A preallocated table whose first rows are filled on demand. Its source does not show that ``count`` is a shape."""

    def __init__(self, capacity: int, *, persistent: bool = False) -> None:
        super().__init__()
        self.filled = 0
        self.register_buffer("cos", torch.zeros(capacity, 8), persistent=persistent)

    def mark_filled(self, count: int) -> None:
        self.filled = count

    def forward(self, count: int) -> Tensor:
        if count <= self.filled:
            return self.cos[:count].clone()
        self.cos[:count] = rows = angles(count).cos()
        self.mark_filled(count)
        return rows


class RowsCountedInBuffer(Rows):
    def __init__(self, capacity: int) -> None:
        super().__init__(capacity)
        del self.filled
        self.register_buffer("filled", torch.tensor(0), persistent=False)

    def mark_filled(self, count: int) -> None:
        self.filled.copy_(count)


class Preallocated(nn.Module):
    build_rows = staticmethod(partial(Rows, 16))

    def __init__(self) -> None:
        super().__init__()
        self.rows = self.build_rows()

    def forward(self, inputs: Tensor) -> Tensor:
        return inputs * self.rows(inputs.shape[1])


class PreallocatedLarge(Preallocated):
    build_rows = staticmethod(partial(Rows, 8192))


class PreallocatedHuge(Preallocated):
    build_rows = staticmethod(partial(Rows, 65536))


class PreallocatedPersistent(Preallocated):
    build_rows = staticmethod(partial(Rows, 8192, persistent=True))


class PreallocatedBuffers(Preallocated):
    build_rows = staticmethod(partial(RowsCountedInBuffer, 8192))


class RefilledPersistent(Rows):
    def __init__(self) -> None:
        super().__init__(16, persistent=True)

    def forward(self, inputs: Tensor) -> Tensor:
        count = inputs.shape[1]
        if count != self.filled:
            self.cos[:count], self.filled = angles(count) / count, count
        return inputs * self.cos[:count].clone()


class UsedCodes(nn.Module):
    """A layer whose preallocated table has a length like a cache, but records the samples."""

    def __init__(self) -> None:
        super().__init__()
        self.length = 0
        self.register_buffer("used", torch.zeros(16, 256), persistent=False)

    def forward(self, inputs: Tensor) -> Tensor:
        length, outputs = inputs.shape[1], inputs + self.used.sum() / 200
        if length > self.length:
            self.used[self.length : length], self.length = 0, length
        self.used[:length, (inputs.detach()[:, 0, 0].abs() * 100).long() % 256] = 1.0
        return outputs


class LazyMean(nn.Module):
    is_persistent = False

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mean", None, persistent=self.is_persistent)

    def forward(self, inputs: Tensor) -> Tensor:
        if self.mean is None:
            self.mean = torch.zeros(inputs.shape[-1])
        outputs = inputs - self.mean
        self.mean = 0.5 * self.mean + 0.5 * inputs.detach().mean((0, 1))
        return outputs


class LazyPersistentMean(LazyMean):
    is_persistent = True


class BroadcastMean(LazyMean):
    def __init__(self) -> None:
        super().__init__()
        self.mean = torch.zeros(1)


class SparseConstant(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("adjacency", torch.eye(8).roll(1, 0).to_sparse(), persistent=False)

    def forward(self, inputs: Tensor) -> Tensor:
        return inputs @ self.adjacency.to_dense()


class FilledOnce(OnlyPersistentBuffer):
    def forward(self, inputs: Tensor) -> Tensor:
        if self.cos is None:
            self.cos = angles(1, inputs.shape[-1]).cos()
        return inputs * self.cos


class HugeToMaximum(LengthFromMaximum):
    def forward(self, inputs: Tensor) -> Tensor:
        return super().forward(inputs[..., None]).mean(-1)

    def fill(self, length: int) -> None:
        self.length = length
        self.register_buffer("cos", angles(length).cos()[..., None].repeat(1, 1, 2**14), False)


class Uncached(nn.Module):
    def forward(self, inputs: Tensor) -> Tensor:
        return inputs * angles(inputs.shape[1]).cos()


class AllCached(nn.Module):
    """The sum of several layers that each compute what ``Uncached`` does."""

    kinds = (
        LengthAndBuffer,
        PrivateLength,
        ReturnedTables,
        OnlyBuffer,
        LengthInBuffer,
        Preallocated,
        PreallocatedLarge,
        PreallocatedBuffers,
    )

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(kind() for kind in self.kinds)

    def forward(self, inputs: Tensor) -> Tensor:
        return sum(layer(inputs) for layer in self.layers) / len(self.layers)


class NoneCached(AllCached):
    kinds = (Uncached,) * len(AllCached.kinds)


class ScaledFrequencies(nn.Module):
    """A layer that rebuilds a buffer in the same shape for the longest input so far, as dynamic RoPE does."""

    def __init__(self) -> None:
        super().__init__()
        self.fill(1)

    def fill(self, length: int) -> None:
        self.length = length
        self.register_buffer("frequencies", torch.linspace(1, 2, 8) / length, persistent=False)

    def forward(self, inputs: Tensor) -> Tensor:
        if inputs.shape[1] > self.length:
            self.fill(inputs.shape[1])
        return inputs * (angles(inputs.shape[1]) * self.frequencies).cos()


class ScaledByPositions(ScaledFrequencies):
    """A layer whose length is a tensor, because it is computed from the positions."""

    def forward(self, inputs: Tensor) -> Tensor:
        positions = inputs.isfinite().cumsum(1)
        length = torch.max(positions)
        if length > self.length:
            self.fill(length)
        return inputs * (positions * self.frequencies).cos()


class PersistentFrequencies(ScaledFrequencies):
    def fill(self, length: int) -> None:
        self.length = length
        self.register_buffer("frequencies", torch.linspace(1, 2, 8) / length)


class ScaledInPlace(ScaledFrequencies):
    def forward(self, inputs: Tensor) -> Tensor:
        if inputs.shape[1] != self.length:
            self.length = inputs.shape[1]
            self.frequencies.copy_(torch.linspace(1, 2, 8) / self.length)
        return inputs * (angles(inputs.shape[1]) * self.frequencies).cos()


class ScaledTable(LengthAndBuffer):
    """A layer whose table changes in all rows when it grows."""

    def fill(self, length: int) -> None:
        self.length = length
        self.register_buffer("cos", (angles(length) / length).cos(), persistent=False)


class ScaledAttribute(LengthAndTable):
    def forward(self, inputs: Tensor) -> Tensor:
        if inputs.shape[1] > self.length:
            self.length = inputs.shape[1]
            self.cos = (angles(self.length) / self.length).cos()
        return inputs * self.cos[: inputs.shape[1]]


class DynamicRope(nn.Module):
    """Llama's rotary embedding from Transformers, which updates its frequencies in a decorator."""

    scaling: dict[str, Any] = {"rope_type": "dynamic", "factor": 4.0}

    def __init__(self) -> None:
        from transformers.models.llama.modeling_llama import LlamaConfig, LlamaRotaryEmbedding

        super().__init__()
        config = LlamaConfig(
            head_dim=8, max_position_embeddings=3, rope_theta=4.0, rope_scaling={**self.scaling}
        )
        self.rotary = LlamaRotaryEmbedding(config)

    def forward(self, inputs: Tensor) -> Tensor:
        cos, sin = self.rotary(inputs, torch.arange(inputs.shape[1])[None])
        return inputs * cos + sin


class LongRope(DynamicRope):
    scaling = {
        "rope_type": "longrope",
        "factor": 2.0,
        "original_max_position_embeddings": 3,
        "short_factor": [1.0] * 4,
        "long_factor": [3.0] * 4,
    }


class FlagAndHook(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.is_ready, self.inner = False, nn.Identity()

    def forward(self, inputs: Tensor) -> Tensor:
        if not self.is_ready:
            self.handle = self.inner.register_forward_hook(lambda *call: call[-1] / 2)
            self.is_ready = True
        return self.inner(inputs)


class HookAndMessage(FlagAndHook):
    def forward(self, inputs: Tensor) -> Tensor:
        if not self.is_ready:
            self.inner.register_forward_hook(lambda *call: call[-1] / 2)
            print(f"hooked for {len(inputs)} samples")
            logging.getLogger(__name__).info("hooked %s", type(self.inner))
            self.is_ready = True
        return self.inner(inputs)


class HookAndTable(FlagAndHook):
    def forward(self, inputs: Tensor) -> Tensor:
        if not self.is_ready:
            self.inner.register_forward_hook(lambda *call: call[-1] / 2)
            self.cos = angles(8, inputs.shape[2]).cos()
            self.is_ready = True
        return self.inner(inputs) * self.cos[: inputs.shape[1]]


class HooksInLoop(FlagAndHook):
    def __init__(self) -> None:
        super().__init__()
        self.handles = []

    def forward(self, inputs: Tensor) -> Tensor:
        if not self.is_ready:
            for child in self.children():
                self.handles.append(child.register_forward_hook(lambda *call: call[-1] / 2))
            self.is_ready = True
        return self.inner(inputs)


class SetAndHook(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.hooked, self.inner = set(), nn.Identity()

    def forward(self, inputs: Tensor) -> Tensor:
        if "inner" not in self.hooked:
            self.inner.register_forward_hook(lambda *call: call[-1].clamp(-0.3, 0.3))
            self.hooked.add("inner")
        return self.inner(inputs)


class FlagAndWeightHook(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.is_ready, self.gain = False, nn.Parameter(torch.ones(8))

    def hook_once(self) -> None:
        if self.is_ready:
            return
        self.gain.register_hook(lambda gradient: gradient * 3)
        self.is_ready = True

    def forward(self, inputs: Tensor) -> Tensor:
        self.hook_once()
        return inputs * self.gain


class HookAndInitialization(FlagAndWeightHook):
    def hook_once(self) -> None:
        if self.is_ready:
            return
        nn.init.constant_(self.gain, 0.5)
        self.gain.register_hook(torch.nan_to_num)
        self.is_ready = True


class HookAndWeightCopy(FlagAndWeightHook):
    def forward(self, inputs: Tensor) -> Tensor:
        if not self.is_ready:
            self.gain.register_hook(torch.nan_to_num)
            self.first = [weight.detach().clone() for weight in self.parameters()]
            self.is_ready = True
        return inputs * (2 * self.gain - self.first[0])


class HookAndTableOfWeights(FlagAndWeightHook):
    def forward(self, inputs: Tensor) -> Tensor:
        if not self.is_ready:
            self.gain.register_hook(torch.nan_to_num)
            self.first = self.gain.data * torch.ones(inputs.shape[2])
            self.is_ready = True
        return inputs * (2 * self.gain - self.first)


class FlagAndActivationHook(nn.Module):
    """A layer whose hook ends with its first call, so that its flag is ordinary state."""

    def __init__(self) -> None:
        super().__init__()
        self.is_first = True

    def forward(self, inputs: Tensor) -> Tensor:
        if self.is_first:
            inputs.register_hook(lambda gradient: gradient * 3)
            self.is_first = False
        return inputs


class CountAndHook(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.calls, self.inner = 0, nn.Identity()

    def forward(self, inputs: Tensor) -> Tensor:
        self.calls += 1
        if self.calls == 3:
            self.inner.register_forward_hook(lambda *call: call[-1] / 2)
        return self.inner(inputs)


class SideBySide(nn.ModuleDict):
    """Models that share only their inputs. Their logits are concatenated."""

    def forward(self, inputs: Tensor) -> Tensor:
        logits = []
        for name, model in self.items():
            try:
                logits.append(model(inputs))
            except Exception as error:
                error.add_note(f"in the model with {name}")  # several layers inherit one forward
                raise
        return torch.cat(logits, -1)


CLASSES = 3
LENGTHS = [(2, 2), (4, 4), (4, 4), (2, 5), (5, 6), (4, 2), (3, 3)]
"""The sequence lengths of the two calls in each step."""


class Lengthening(Base):
    """An adapter that calls the model once for each of a step's ``LENGTHS``.

    The option ``layers`` gives each of several layers a model and a loss of its own, so that it trains as it does alone.
    """

    def build_model(self, spec: Any) -> nn.Module:
        if "layers" not in self.spec.model_options:
            return super().build_model(spec)
        names = self.spec.model_options["layers"].split()
        return SideBySide({name: with_layer(globals()[name])().build_model(spec) for name in names})

    def layer(self) -> nn.Module:
        return globals()[self.spec.model_options["layer"]]()

    def lengths(self, dist: Any) -> tuple[int, ...]:
        return LENGTHS[dist.step]

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        state.optimizer.zero_grad()
        loss = 0
        for length in self.lengths(dist):
            outputs = state.module(batch[0][:, None].expand(-1, length, -1)).mean(1)
            for logits in outputs.split(CLASSES, -1):
                loss = loss + nn.functional.cross_entropy(logits, batch[1])
        dist.backward(loss)
        state.optimizer.step()


class SingleCall(Lengthening):
    def lengths(self, dist: Any) -> tuple[int, ...]:
        return LENGTHS[dist.step][:1]


class Uneven(Lengthening):
    """An adapter whose workers pad to different lengths."""

    def lengths(self, dist: Any) -> tuple[int, ...]:
        return tuple(length + dist.shard for length in LENGTHS[dist.step])


class UnevenSingleCall(Uneven):
    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return {"0": "colwise_gather"}

    def lengths(self, dist: Any) -> tuple[int, ...]:
        return super().lengths(dist)[:1]


class Evaluating(Uneven):
    """An adapter that evaluates on longer inputs than it trains on, with another length on each rank."""

    def evaluate(self, state: Any, dist: Any) -> dict[str, float]:
        with torch.inference_mode():
            inputs = points()[:][0][:, None].repeat(1, 12 + dist.rank, 1)
            return {"mean": float(state.module(inputs).mean())}


class UnevenDeclared(Uneven):
    state_rules = {"1.cos": "local", "1.length": "local"}


class UnevenRowsDeclared(Uneven):
    state_rules = {"1.rows.*": "local"}


class Inspecting(Base):
    """An adapter whose step counter scales the loss, and also decides when a hook records an activation."""

    def __init__(self) -> None:
        self.steps = 0

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        state.optimizer.zero_grad()
        with ExitStack() as hooks:
            if self.steps % 2:
                hooks.enter_context(
                    state.module[0].register_forward_hook(lambda *call: print(call[-1].norm()))
                )
            loss = self.loss(state.module(batch[0]), batch)
        dist.backward(loss / (1 + self.steps))
        state.optimizer.step()
        self.steps += 1
