"""Stands in for a job's entrypoint, and flips bits or kills ranks as ``runs.Flip`` and ``runs.Death`` say, unknown to torch."""

from __future__ import annotations

import json
import os
import pkgutil
import random
import signal
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from distroml.runtime.training.checkpointing import checkpointer
from distroml.runtime.training.health.check import Check
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.worker import membership

_told = json.loads(os.environ["FLIPPING"])
_checks_of, _begin_step = membership.checks_of, Dist.begin_step
_copies_to_write, _state_digest = checkpointer.copies_to_write, membership.state_digest
_context: Any = None
_held: dict[str, Tensor] = {}


def _is_due(number: int, fault: dict[str, Any], step: int) -> bool:
    rank, generation = _context.dist.rank, _context.group.generation
    if fault["who"] not in (rank, _context.strategy.rank_context.layout.nodes[rank]):
        return False
    if fault.get("chance"):
        return (
            random.Random(f"{generation}/{rank}/{step}/{next(_draws)}").random() < fault["chance"]
        )
    if fault["step"] != step:
        return False
    try:
        with open(f"{_told['directory']}/{number}", "w" if fault.get("always") else "x"):
            return True
    except FileExistsError:
        return False


_draws = iter(range(10**9))


def _strike(when: str, step: int, tensors: Callable[[], dict[str, Tensor]]) -> None:
    for number, fault in enumerate(_told["faults"]):
        if fault["when"] == when and _is_due(number, fault, step):
            if "bit" not in fault:
                os.kill(os.getpid(), signal.SIGKILL)
            found = {name: one for name, one in tensors().items() if fault["name"] in name}
            if fault["piece"] is not None:
                found = _context.strategy.give(_context.run.state)[fault["piece"]].tensors
            _flip(found[min(found)].data, fault["index"], fault["bit"])


def _flip(tensor: Tensor, index: int, bit: int) -> None:
    place = torch.unravel_index(torch.tensor(index % tensor.numel(), device="cpu"), tensor.shape)
    element = tensor[tuple(map(int, place))]
    mask = torch.tensor(1 << bit, device="cpu").to(torch.int32)
    wait = (lambda: None) if tensor.is_cpu else torch.accelerator.synchronize
    wait()  # the stand-in refuses races between streams
    element.copy_((element.cpu().view(torch.int32) ^ mask).view(torch.float32))
    wait()


def _at_rest() -> dict[str, Tensor]:
    strategy, state = _context.strategy, _context.run.state
    blobs = [strategy.serialize_state(state), *reversed(strategy.give(state).values())]
    return {name: one for blob in blobs for name, one in blob.tensors.items() if one.numel()}


def _in_step() -> dict[str, Tensor]:
    return _held | {
        f"used.{name}": one for name, one in _context.run.state.model.named_parameters()
    }


class Flipping(Check):
    repeats_steps = False

    def between_steps(self) -> None:
        _strike("after", self.context.run.state.step, _at_rest)

    def before_step(self, shards: Any) -> None:
        _held.update(_at_rest())


def _checks(context: Any) -> list[Check]:
    global _context
    _context = context
    return [Flipping(context), *_checks_of(context)]


def _step(dist: Dist, state: Any, *arguments: Any, **options: Any) -> Any:
    _strike("in", state.step + 1, _in_step)
    return _begin_step(dist, state, *arguments, **options)


def _copies(tensors: Any, *arguments: Any) -> Any:
    _strike("saving", _context.run.state.step, lambda: dict(tensors))
    return _copies_to_write(tensors, *arguments)


def _digest(blob: Any) -> str:
    _strike("hashing", _context.run.state.step, lambda: blob.tensors)
    return _state_digest(blob)


membership.checks_of, membership.state_digest = _checks, _digest
checkpointer.copies_to_write, Dist.begin_step = _copies, _step
Adapter = pkgutil.resolve_name(_told["entrypoint"])
