"""Interfaces through which weight initialization uses objects from the layers above it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Protocol

import torch
from torch import nn

from distroml.spec import JobSpec


class ModelBuilder(Protocol):
    """The part of ``FrameworkAdapter`` that builds and initializes a model.

    Initialization also searches the instance's ``__dict__`` for derived tensors, and stores its own objects there.
    """

    spec: JobSpec
    device: torch.device

    def build_model(self, spec: JobSpec) -> nn.Module: ...

    def init_module(self, name: str, module: nn.Module) -> None: ...


class DerivedStateHooks(Protocol):
    """The methods of ``DerivedState`` that a worker calls while it joins a generation."""

    def first_set_up(self) -> AbstractContextManager[None]: ...

    def later_set_up(self) -> AbstractContextManager[None]: ...

    def compare(self, gather: Callable[[int], list[int]]) -> None: ...

    def check(self) -> None: ...
