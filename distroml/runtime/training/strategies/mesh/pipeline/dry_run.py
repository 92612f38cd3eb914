"""Detects models that a mesh would train incorrectly, with a dry run of ``train_step`` on random weights.

Only a stage's return value reaches the next stage and the loss. So they must use no other tensor that the stage
computed, and the stages together must compute what the model does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from distroml.errors import DistroMLError
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.communication.metrics import as_metrics
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.changes.places import places_of
from distroml.runtime.training.state.modules.hooks import remove_hooks
from distroml.runtime.training.strategies.mesh.pipeline.buffers import Buffers
from distroml.runtime.training.strategies.mesh.pipeline.calls import StageDone, forwarding
from distroml.runtime.training.strategies.mesh.pipeline.packing import cloned, flatten
from distroml.runtime.training.strategies.mesh.pipeline.stages import Stage
from distroml.runtime.training.strategies.mesh.pipeline.stand_ins import standing_in
from distroml.runtime.training.torch_compat import (
    TorchDispatchMode,
    buffer_table,
    tree_leaves,
    tree_map_only,
)

TrainStep = Callable[[Callable[..., None]], None]
"""A function that runs ``train_step``, always on the same batch and seed, with its argument as ``dist.backward``."""


class _CheckFailed(BaseException):
    """Carries an error's text past the ``except`` clauses of the adapter."""


@dataclass
class _Result:
    outputs: list[Tensor] = field(default_factory=list)
    loss: list[Tensor] = field(default_factory=list)


def check_stages(
    model: nn.Module, stages: list[Stage], train_step: TrainStep, device: torch.device
) -> None:
    """Check that the stages together compute what the model does.

    This costs up to two forward passes through the whole model, and changes nothing. If the dry run itself fails, a
    warning is logged and the check is skipped.

    Raises:
        DistroMLError: the stages compute something else, or pass tensors other than through their return values.
    """
    tracker, buffers = _Tracker(model, stages), Buffers(model)
    try:
        with buffers.copied({}):
            staged = _run(model, train_step, tracker.forward, standing_in(model, device), tracker)
        if len(stages) > 1:
            with buffers.copied({}):
                whole = _run(model, train_step, model.forward, standing_in(model, device))
            _compare(staged, whole, tracker.epsilon)
    except _CheckFailed as unfit:
        raise DistroMLError(str(unfit)) from unfit
    except Exception as error:  # it may need its real weights, or gradients
        say(
            "Could not check that the model computes the same when it is partitioned; compare the loss of a few steps with that of "
            f"another strategy. A dry run on random weights ended with {type(error).__name__}: {error}"
        )


def _run(
    model: nn.Module,
    train_step: TrainStep,
    forward: Callable[..., Any],
    *contexts: AbstractContextManager[Any],
) -> _Result:
    """Run ``train_step`` up to the loss with ``forward`` as the model, and return the outputs and the loss.

    The ``contexts`` are entered only when the model is called, since any setup that ``train_step`` does earlier must
    persist.
    """
    result, entered, waiting = _Result(), ExitStack(), list(contexts)

    def on_call(*args: Any, **kwargs: Any) -> Any:
        torch.set_grad_enabled(False)
        while waiting:
            entered.enter_context(waiting.pop(0))
        with _without_new_hooks(model):
            outputs = forward(*args, **kwargs)
        result.outputs = [tensor.clone() for tensor in _dense_leaves(outputs)]
        return outputs

    def on_loss(loss: Tensor, **metrics: Any) -> None:
        as_metrics(metrics, "dist.backward")  # reading them counts as a use
        result.loss = [loss.clone()]
        raise StageDone

    with (
        torch.compiler.set_stance("force_eager"),
        torch.enable_grad(),
        forwarding(model, on_call),
        entered,
    ):
        train_step(on_loss)
    return result


@contextmanager
def _without_new_hooks(model: nn.Module) -> Iterator[None]:
    """Remove the hooks that the block registers under a layer's flag, since the dry run resets that flag."""
    places = places_of(model) if arithmetic_flags.keeps_caches_whole() else None
    flags = {
        place: place.value
        for place in (places.all.values() if places else ())
        if None in place.guards and isinstance(place.owner, nn.Module)
    }
    first_hook = RemovableHandle.next_id
    try:
        yield
    finally:
        if any(flag.value is not before for flag, before in flags.items()):
            remove_hooks(model, first_hook)


def _compare(staged: _Result, whole: _Result, epsilon: float) -> None:
    pairs: list[tuple[Any, ...]] = [("loss", *staged.loss, *whole.loss)]
    # The layers may leave out what the loss does not need.
    if [tensor.shape for tensor in staged.outputs] == [tensor.shape for tensor in whole.outputs]:
        pairs += [("output", *both) for both in zip(staged.outputs, whole.outputs, strict=True)]
    for what, actual, expected in pairs:
        if not expected.is_floating_point():
            continue
        if what == "loss" and not expected.isfinite():
            raise FloatingPointError("the loss is not finite")
        ours, theirs = (tensor.float().nan_to_num(0.0, 0.0, 0.0) for tensor in (actual, expected))
        difference = float((ours - theirs).norm() / theirs.norm())
        if difference > epsilon**0.5:
            raise _CheckFailed(
                f"The layers of pipeline_layers do not compute what the model does: on the same batch, weights and random "
                f"numbers the {what} differs by {difference:.2%}. Check their order, and put all that the model's forward does "
                "between them (activations, scaling, dropout, masks, skip connections) into layers too."
            )


class _Tracker(TorchDispatchMode):
    """Runs the stages, and detects tensors that leave a stage other than through its return value.

    Only tensors derived from inputs or weights are tracked. Constants, such as cached positions, may be shared, since
    each rank creates its own.
    """

    def __init__(self, model: nn.Module, stages: list[Stage]) -> None:
        super().__init__()
        self.epsilon = torch.finfo(torch.float32).eps
        """The machine epsilon of the least precise dtype used so far."""
        self._model, self._stages = model, stages
        self._weights: set[torch.UntypedStorage] = set()
        self._made_in: WeakKeyDictionary[torch.UntypedStorage, int] = WeakKeyDictionary()
        self._stage: int | None = None
        """The running stage, or None outside the model."""

    def forward(self, /, *args: Any, **kwargs: Any) -> Any:
        self._weights = {parameter.untyped_storage() for parameter in self._model.parameters()}
        args, kwargs = self._handed_to(0, (args, kwargs))
        for following, stage in enumerate(self._stages, 1):
            outputs = stage.forward(*args, **kwargs)
            receiver = following if following < len(self._stages) else None
            args, kwargs = (self._handed_to(receiver, outputs),), {}
        self._weights.clear()
        return args[0]

    def _handed_to(self, stage: int | None, value: Any) -> Any:
        copy = tree_map_only(Tensor, torch.clone, value) if stage == 0 else cloned(value)
        self._stage = stage
        self._mark(_dense_leaves(copy) if stage == 0 else list(flatten(copy)[1].values()))
        return copy

    def _mark(self, tensors: list[Tensor]) -> None:
        for storage in {tensor.untyped_storage() for tensor in tensors} - self._weights:
            self._made_in.pop(storage, None)
            if self._stage is not None:
                self._made_in[storage] = self._stage

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = func.overloadpacket.__name__
        reads_values = not (name.startswith("new_") or name.endswith("_like"))
        read = [
            tensor.untyped_storage() for tensor in _dense_leaves((args, kwargs)) if reads_values
        ]
        for storage in read:
            if self._made_in.get(storage, self._stage) != self._stage:
                raise _CheckFailed(self._describe_leak(storage))
        result = func(*args, **kwargs or {})
        if any(source in self._made_in or source in self._weights for source in read):
            self._mark(outputs := _dense_leaves(result))
            for tensor in filter(torch.is_floating_point, outputs):
                self.epsilon = max(self.epsilon, torch.finfo(tensor.dtype).eps)
        return result

    def _describe_leak(self, storage: torch.UntypedStorage) -> str:
        places = (
            "'" + f"{path}.{name}".lstrip(".") + "'"
            for path, module in self._model.named_modules()
            for name, value in {**buffer_table(module), **vars(module)}.items()
            if any(tensor.untyped_storage() is storage for tensor in _dense_leaves(value))
        )
        user = "train_step or the loss" if self._stage is None else "A later stage of the pipeline"
        return (
            f"{user} uses a tensor that a layer has left in {next(places, 'a variable')}, but other workers get only what layers "
            "return. Return auxiliary losses, masks and skip connections along with the outputs, or use the strategy zero or fsdp."
        )


def _dense_leaves(value: Any) -> list[Tensor]:
    """Return the dense tensors in ``value``, including those in containers that libraries registered with torch."""
    leaves = tree_leaves(value)
    return [leaf for leaf in leaves if isinstance(leaf, Tensor) and leaf.layout == torch.strided]
