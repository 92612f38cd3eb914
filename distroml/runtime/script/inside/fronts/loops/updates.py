"""Counts the updates of a script's weights, which tell its training loops from its other loops."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from distroml.runtime.script.inside.injected.hooks.features import STEERS
from distroml.runtime.script.inside.injected.hooks.table import MEMORY


class Updates:
    """The number of optimizer steps in this process or, while the script has no optimizer, of its backward passes."""

    def __init__(self) -> None:
        self.on_step: Callable[[], None] | None = None
        self.count, self._has_optimizer, self._is_wrapped = 0, False, False
        MEMORY.note("optimizer-step", STEERS)
        register_optimizer_step_post_hook(torch.compiler.disable(self._stepped))

    def expect(self, *, has_optimizer: bool) -> None:
        """Choose what to count, once the script's objects are known."""
        self._has_optimizer = has_optimizer
        if not has_optimizer and not self._is_wrapped:
            self._is_wrapped = True
            MEMORY.steer(torch.autograd, "backward", self._backward)

    def _stepped(self, *_: object) -> None:
        self._has_optimizer = True
        self.count += 1
        if self.on_step is not None:
            self.on_step()

    def _backward(self, backward: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
        backward(*arguments, **named)
        self.count += not self._has_optimizer
