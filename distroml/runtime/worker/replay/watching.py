"""Watches the passes of one step for the first value that is not finite. Only hooks are added, so no bit changes."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.graph import Node
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook

from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.batches.parts import Parts
from distroml.runtime.training.loop.step_metrics import ROUNDING, loss_in
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.attempt import TrainStep
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.worker.replay import debugging
from distroml.runtime.worker.replay.debugging import Debugger
from distroml.runtime.worker.replay.report import Finding, Sample, What
from distroml.runtime.worker.replay.tensors import Flaw, flaw_in, is_plain, tensors_in

_SEEN = "distroml.replay"


@dataclass(frozen=True)
class _Event:
    number: int
    what: What
    flaw: Flaw
    layer: nn.Module | None
    detail: str
    """The name of the weight, or of the operation of the backward pass."""


class _Target(NamedTuple):
    """The type of tensor for which a backward operation computes a gradient."""

    is_leaf: bool
    is_weight: bool


@dataclass
class _Part:
    """The observations for one micro-batch. A pipeline passes it to ``train_step`` once per stage."""

    shard: int
    number: int
    samples: int
    batch: Any
    batch_flaw: Flaw | None
    """The non-finite values in the batch as it was read, before any layer could change it in place."""
    events: list[_Event] = field(default_factory=list)
    spoils: bool = False
    """Whether its loss, or the gradient of a weight, is not finite."""

    def first(self) -> _Event | None:
        """Return the event that most likely caused this part's non-finite values, or None.

        A mere ``-inf`` counts only if the step is affected, and if a layer consumes it before any layer turns finite
        inputs into non-finite outputs.
        """
        grave = next((event for event in self.events if _is_grave(event)), None)
        is_own = grave is not None and grave.what in ("weight", "output")
        is_own &= all(
            event.what != "input"
            for event in takewhile(lambda event: event is not grave, self.events)
        )
        return self.events[0] if self.spoils and not is_own else grave


def _is_grave(event: _Event) -> bool:
    return event.what in ("weight", "gradient", "loss") or not event.flaw.may_be_mask


class Watch:
    """An ``Interceptor`` of ``train_step`` that finds the first non-finite value in one step.

    Args:
        step: the step to inspect, counted from 1.
        name_dataset: returns the dataset name and index for a sample id.
        weights_of: returns the trained weights, which a sharded model does not hold itself.
    """

    def __init__(
        self,
        step: int,
        debugger: Debugger,
        name_dataset: Callable[[int], tuple[str, int]],
        weights_of: Callable[[TrainState], list[Tensor]],
    ) -> None:
        self._weights_of = weights_of
        self.spoiled_after: int | None = None
        """The first step after which a weight was seen not to be finite."""
        self._step, self._debugger, self._name_dataset = step, debugger, name_dataset
        self._shards: Sequence[LocalBatch] = ()
        self._parts: dict[tuple[int, int], _Part] = {}
        self._names: dict[nn.Module, str] = {}
        self._count = 0
        self.has_begun = False
        self.returns_own_loss = False
        """Whether ``train_step`` has returned another loss than it gave to ``dist.backward``."""

    def on_batches(self, step: int, shards: Sequence[LocalBatch]) -> None:
        if step == self._step:
            self._shards = shards

    def __call__(
        self, train_step: TrainStep, number: int, state: TrainState, batch: Any, dist: Dist
    ) -> Any:
        self.has_begun = True
        if number == 0 and dist.step < self._step:
            self._check_weights(state, dist.step)
        losses: list[Tensor] = []
        if dist.step + 1 != self._step:
            with _telling_of_loss(dist, losses.append):
                returned = train_step(state, batch, dist)
        else:
            key = (dist.shard, number)
            if key not in self._parts:
                self._parts[key] = _Part(*key, dist.samples, batch, flaw_in(batch))
            self._names = {module: name for name, module in state.model.named_modules()}
            with self._watching(self._parts[key], dist, losses):
                returned = self._debugger.call(train_step, state, batch, dist)
        self._compare_returned(returned, losses)
        return returned

    def finding(self) -> Finding | None:
        """Return the step's first non-finite value, or None. Placeholder batches are ignored.

        Micro-batches whose loss or weight gradients are affected take precedence.
        """
        parts = [part for _, part in sorted(self._parts.items()) if part.samples]
        for part in sorted(parts, key=lambda part: not part.spoils):
            if (event := part.first()) is not None:
                return Finding(
                    what=event.what,
                    value=event.flaw.value,
                    layer=None if event.layer is None else self._names.get(event.layer),
                    layer_type=None if event.layer is None else type(event.layer).__name__,
                    weight=event.detail if event.what == "weight" else None,
                    operation=event.detail if event.what == "gradient" else None,
                    shard=part.shard,
                    sample=self._sample(part, event),
                    spoils_step=part.spoils,
                    event=event.number,
                )
        return None

    # --- one call of train_step --------------------------------------------------------------------------------

    def _check_weights(self, state: TrainState, steps_done: int) -> None:
        # Under local SGD each shard has its own weights, and the shards take their steps one after the other.
        is_earlier = self.spoiled_after is None or steps_done < self.spoiled_after
        if is_earlier and (flaw := flaw_in(self._weights_of(state))) and not flaw.may_be_mask:
            self.spoiled_after = steps_done

    @contextmanager
    def _watching(self, part: _Part, dist: Dist, losses: list[Tensor]) -> Iterator[None]:
        around: list[nn.Module] = []

        def before(layer: nn.Module, inputs: Any) -> None:
            if self._is_compiled(layer):
                return
            self._claim(part, inputs, around[-1] if around else None)
            around.append(layer)

        def after(layer: nn.Module, inputs: Any, keywords: Any, output: Any) -> None:
            if self._is_compiled(layer):
                return
            while around and around.pop() is not layer:  # an exception has left those
                pass
            self._claim(part, keywords, around[-1] if around else None)
            self._claim(part, output, layer)
            if self._check_layer(part, layer, inputs, keywords, output):
                debugging.after_layer(layer, inputs, keywords, output, part.batch)

        def on_loss(loss: Tensor) -> None:
            losses.append(loss)
            self._claim(part, loss, None)
            if flaw := flaw_in(loss):
                part.spoils = True
                if self._note(part, "loss", flaw, None):
                    debugging.at_loss(loss, part.batch)

        with (
            register_module_forward_pre_hook(before),
            register_module_forward_hook(after, with_kwargs=True),
            _telling_of_loss(dist, on_loss),
        ):
            yield

    def _is_compiled(self, layer: nn.Module) -> bool:
        """Return whether a call belongs to compiled code, which is not inspected since a graph break would change
        results.
        """
        if torch.compiler.is_compiling():
            return True
        return isinstance(layer, torch.fx.GraphModule) and layer not in self._names

    def _check_layer(
        self, part: _Part, layer: nn.Module, inputs: Any, keywords: Any, output: Any
    ) -> bool:
        """Record any non-finite input, weight or output of ``layer``, and return whether to open the debugger."""
        input_flaw, output_flaw = flaw_in((inputs, keywords)), flaw_in(output)
        if input_flaw is not None and not input_flaw.may_be_mask:
            return self._note(part, "input", input_flaw, layer)
        if output_flaw is None:
            return False
        for name, weight in layer.named_parameters(recurse=False):
            if flaw := flaw_in(weight):
                return self._note(part, "weight", flaw, layer, name)
        first = flaw_in(inputs[:1])  # which is no mask, if the output is not finite either
        return self._note(part, "input" if first else "output", first or output_flaw, layer)

    def _claim(self, part: _Part, value: Any, layer: nn.Module | None) -> None:
        """Hook the backward operations that lead to ``value``, and attribute the new ones to ``layer``."""
        pending: list[Node | None] = [
            tensor.grad_fn for tensor in tensors_in(value) if is_plain(tensor)
        ]
        while pending:
            node = pending.pop()
            if node is None or _is_leaf(node) or _SEEN in node.metadata:
                continue
            node.metadata[_SEEN] = True
            following = [successor for successor, _ in node.next_functions]
            targets = [
                _Target(_is_leaf(successor), _is_weight(successor)) for successor in following
            ]
            node.register_hook(partial(self._check_gradients, part, layer, node.name(), targets))
            pending += following

    def _check_gradients(
        self,
        part: _Part,
        layer: nn.Module | None,
        operation: str,
        targets: Sequence[_Target],
        grad_inputs: Sequence[Tensor | None],
        grad_outputs: Sequence[Tensor | None],
    ) -> None:
        if (flaw := flaw_in(grad_inputs)) is None:
            return
        pairs = list(zip(grad_inputs, targets, strict=False))
        part.spoils |= flaw_in([gradient for gradient, to in pairs if to.is_leaf]) is not None
        of_samples = flaw_in([gradient for gradient, to in pairs if not to.is_weight])
        flaw = of_samples or flaw._replace(where=flaw.where.any())
        if self._note(part, "gradient", flaw, layer, operation):
            debugging.in_backward(layer, grad_outputs, grad_inputs, part.batch)

    def _note(
        self, part: _Part, what: What, flaw: Flaw, layer: nn.Module | None, detail: str = ""
    ) -> bool:
        """Record a non-finite value if it is the first of its type in ``part``, and return whether to open the
        debugger.

        Later ones are merely consequences of the first.
        """
        event = _Event(self._count, what, flaw, layer, detail)
        if any(
            (earlier.what, _is_grave(earlier)) == (what, _is_grave(event))
            for earlier in part.events
        ):
            return False
        self._count += 1
        part.events.append(event)
        return self._debugger.opens_at(event.number)

    def _compare_returned(self, given: Any, losses: Sequence[Tensor]) -> None:
        is_pair = isinstance(given, tuple) and len(given) == 2 and isinstance(given[1], dict)
        if is_pair and losses and (returned := loss_in(given[1])) is not None:
            loss = losses[-1].item()
            is_other = math.isfinite(loss) and not math.isclose(returned, loss, rel_tol=ROUNDING)
            self.returns_own_loss |= is_other

    # --- samples -----------------------------------------------------------------------------------------------

    def _sample(self, part: _Part, event: _Event) -> Sample | None:
        if event.what == "weight":
            return None
        flaws = [event.flaw]
        if part.batch_flaw is not None and not part.batch_flaw.may_be_mask:
            flaws.append(part.batch_flaw)
        candidates = (
            flaw.rows(part.samples, by_guess=guess) for guess in (False, True) for flaw in flaws
        )
        rows = next(filter(None, candidates), None)
        if rows is None:
            is_in_all = len(flaws) > 1 and flaws[1].where.shape[:1] == (part.samples,)
            if not is_in_all and part.samples > 1:
                return None
            rows = [0]
        shard = self._shards[part.shard]
        position = self._begin_of(part, shard) + rows[0]
        if shard.ids is None:
            return Sample(position=position)
        dataset, index = self._name_dataset(int(shard.ids[position]))
        return Sample(position=position, index=index, dataset=dataset or None)

    def _begin_of(self, part: _Part, shard: LocalBatch) -> int:
        if isinstance(shard.batch, Parts):
            return sum(samples for _, samples in shard.batch.parts[: part.number])
        return sum(self._parts[part.shard, number].samples for number in range(part.number))


def _is_leaf(node: Node | None) -> bool:
    return hasattr(node, "variable")


def _is_weight(node: Node | None) -> bool:
    """Return whether ``node`` is a weight, possibly transposed or cast, so that its rows are not samples."""
    while node is not None and len(node.next_functions) == 1:
        node = node.next_functions[0][0]
    return isinstance(getattr(node, "variable", None), nn.Parameter)


@contextmanager
def _telling_of_loss(dist: Dist, tell: Callable[[Tensor], None]) -> Iterator[None]:
    """Pass each loss of ``dist.backward`` to ``tell`` while the context is active.

    The instance is patched, because pipeline stages have their own class of ``dist``.
    """
    attributes, backward = vars(dist), dist.backward
    own = attributes.get("backward")

    def telling(loss: Tensor, **further: Any) -> None:
        if isinstance(loss, Tensor):
            tell(loss)
        backward(loss, **further)

    attributes["backward"] = telling
    try:
        yield
    finally:
        if own is None:
            del attributes["backward"]
        else:
            attributes["backward"] = own
