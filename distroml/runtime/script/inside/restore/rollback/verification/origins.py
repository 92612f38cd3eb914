"""Follows one rank's repeated steps, to tell whether a NaN begins on it and which samples it had."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

from distroml.model.jobs.evidence.repeats import MAX_BATCHES, Sign, StepBatch
from distroml.runtime.script.inside.state.loaders import tracking
from distroml.runtime.training.state.values.variables.native import local_of


class StepTrace:
    """The losses, gradients and batches of one rank since its last step boundary.

    Summing spreads a NaN to all ranks, so each gradient is seen on its way into its parameter. That reads all gradients
    once more, which only a repeat can afford.
    """

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._sums: dict[Sign, list[Tensor]] = {}
        self._hooks: list[Any] = []
        self._positions: dict[int, tuple[int, int]] = {}
        self.clear()

    def clear(self) -> None:
        """Begin a step."""
        self._unhook()
        self._sums = {Sign.LOSS: [], Sign.GRADIENTS: []}
        self._positions = {id(loader): loader.position for loader in tracking.of_training()}

    def follow(self, roots: tuple[Tensor, ...]) -> None:
        """Note a backward pass that is about to begin."""
        self._unhook()  # DDP keeps a parameter's node from pass to pass
        self._add(Sign.LOSS, roots)
        self._hooks = [node.register_prehook(self._note_gradients) for node in _leaves(roots)]

    def sign(self) -> Sign | None:
        """Return the first of this rank's own values that was not finite. It waits for the device."""
        found = (sign for sign, sums in self._sums.items() if not all(map(torch.isfinite, sums)))
        return next(found, None)

    def batches(self) -> list[StepBatch]:
        """Return the first batches that the script has taken from its training loaders."""
        batches = []
        for loader in tracking.of_training():
            began, (number, count) = self._positions.get(id(loader)), loader.position
            first = began[1] if began and began[0] == number else 0
            for at in range(first, min(count, first + MAX_BATCHES)):
                batches.append(StepBatch(self._rank, at + 1, *loader.samples_of(at)))
        return batches[:MAX_BATCHES]

    def _note_gradients(self, gradients: tuple[Tensor | None, ...]) -> None:
        self._add(Sign.GRADIENTS, gradients)

    def _add(self, sign: Sign, tensors: tuple[Tensor | None, ...]) -> None:
        for tensor in tensors:
            with suppress(Exception):  # it may be missing, or of a kind that cannot be summed
                assert tensor is not None
                self._sums[sign].append(local_of(tensor).sum(dtype=torch.float32))

    def _unhook(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()


def _leaves(roots: tuple[Tensor, ...]) -> Iterator[Any]:
    """Yield the nodes of a graph that accumulate gradients. Those of FSDP belong to its gathered weights."""
    nodes = [*{getattr(root, "grad_fn", None) for root in roots}]
    seen = {*nodes}
    for node in filter(None, nodes):
        if hasattr(node, "variable"):
            yield node
        new = {following for following, _ in node.next_functions} - seen
        seen |= new
        nodes += new
