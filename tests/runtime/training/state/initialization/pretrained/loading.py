"""Loads a file into a model that has values, and into the same one on the meta device."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import torch
from torch import nn

from distroml.runtime.training.state.initialization.weights_file import load_weights, weights_for

M = TypeVar("M", bound=nn.Module)


def loaded(build: Callable[[], M], file: Path) -> M:
    """The model with the file's weights. On the meta device it must be given the same, and the rest must stay as built."""
    with torch.device("meta"):
        empty = build()
    weights = weights_for(empty, str(file))
    model = build()
    before = {name: one.clone() for name, one in model.state_dict().items()}
    assert load_weights(model, str(file)) == len(weights)
    state = model.state_dict(keep_vars=True)
    given = {state[name] for name in weights}
    for name, one in state.items():
        if name in weights:
            assert torch.equal(weights[name].to(one.dtype), one), name
        elif one not in given:
            assert torch.equal(before[name], one), name
    return model


def assert_same(model: nn.Module, other: nn.Module, *, but: tuple[str, ...] = ()) -> None:
    mine, theirs = (
        {name: one for name, one in at.state_dict().items() if not name.startswith(but)}
        for at in (model, other)
    )
    torch.testing.assert_close(mine, theirs, rtol=0, atol=0)


def saved(what: Any, folder: Path) -> Path:
    torch.save(what.state_dict() if isinstance(what, nn.Module) else what, folder / "weights.pt")
    return folder / "weights.pt"


def named(log: list[str], what: str) -> set[str]:
    """The tensors in the lines that begin with ``what``."""
    lines = (line.split(": ") for line in log if line.startswith(f"init_from.file: {what}"))
    return {name for line in lines for name in line[2].split(", ")}
