"""Finds out whether a script drops the gradients of its last step unread, so that a snapshot can do without them.

Earlier steps give only a prediction. A snapshot that has left its gradients out counts once the next step has shown that
they were not needed: it has set each to None, and before that nothing has changed one, and only torch's ``zero_grad`` has
looked at one. For that short time, ``Tensor.grad`` is a property of ours.
"""

from __future__ import annotations

import inspect
import sys
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import Any, Final

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.overrides import has_torch_function_unary

from distroml.runtime.script.inside.injected.hooks.table import MEMORY
from distroml.runtime.training import torch_compat

PATIENCE_S: Final = 5.0
"""How long a snapshot stays incomplete for the sake of its gradients, as when an evaluation comes before the next step."""
MAX_MISSES: Final = 3
"""How often the gradients may turn out to be needed before they are always copied."""
_GRAD: Final[Any] = Tensor.grad
_ZERO_GRADS: Final = [inspect.unwrap(kind.zero_grad).__code__ for kind in (Optimizer, nn.Module)]


class Drops:
    """The watch over the gradients of one snapshot at a time."""

    def __init__(self) -> None:
        self.are_expected = False
        """Whether the last watch that has ended saw all gradients dropped."""
        self._misses = 0
        self._left: dict[int, tuple[Tensor, weakref.ref[Tensor], int]] = {}
        """The parameters that still have their gradient, by identity, each with that gradient and its version."""
        self._has_ended, self._ending = threading.Event(), threading.Lock()
        self._has_ended.set()
        self._unhook: Callable[[], None] = lambda: None

    def watch(self, parameters: Sequence[Tensor]) -> bool:
        """Begin to watch the gradients that these parameters have now, and return whether a drop is expected."""
        self.end()
        can_watch = "grad" not in vars(Tensor) and torch_compat.hide_from_dynamo(_get, _set)
        if not (parameters and self._misses < MAX_MISSES and can_watch):
            return False
        for parameter in parameters:
            if (gradient := parameter.grad) is not None:
                version = torch_compat.version_of(gradient)
                self._left[id(parameter)] = parameter, weakref.ref(gradient), version
        self._has_ended.clear()
        _watching[:] = [self]
        self._unhook = MEMORY.replace(Tensor, "grad", property(_get, _set, _delete))
        return self.are_expected

    def have_come(self) -> bool:
        """Wait for the end of the watch, and return whether all gradients were dropped unread."""
        self._has_ended.wait(PATIENCE_S)
        self.end()
        return self.are_expected

    def end(self) -> None:
        """End the watch, if there is one. A gradient that is left by now counts as needed."""
        with self._ending:
            if not self._has_ended.is_set():
                self._unhook()
                self.are_expected = not self._left
                self._misses += bool(self._left)
                self._left = {}
                self._has_ended.set()

    def note_read(self, parameter: Tensor) -> None:
        if id(parameter) in self._left:
            self.end()

    def note_write(self, parameter: Tensor, value: object) -> None:
        if (watched := (left := self._left).get(id(parameter))) is None:
            return
        _, gradient, version = watched
        # A backward pass adds to a gradient without asking Python for it.
        present = _GRAD.__get__(parameter)
        is_same = present is not None and present is gradient()
        if value is None and is_same and torch_compat.version_of(present) == version:
            del left[id(parameter)]
            if left:
                return
        self.end()


_watching: list[Drops] = []


def _get(tensor: Tensor) -> Any:
    if has_torch_function_unary(tensor):  # a subclass or a mode knows only torch's own property
        _watching[0].end()
    elif sys._getframe(1).f_code not in _ZERO_GRADS:
        _watching[0].note_read(tensor)
    return _GRAD.__get__(tensor)


def _set(tensor: Tensor, value: object) -> None:
    if has_torch_function_unary(tensor):
        _watching[0].end()
    _watching[0].note_write(tensor, value)
    _GRAD.__set__(tensor, value)


def _delete(tensor: Tensor) -> None:
    _set(tensor, None)
