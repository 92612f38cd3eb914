"""A running value matches a plain loop however it is spelled, because code that is not understood gets no rule."""

from __future__ import annotations

from pathlib import Path
from textwrap import indent
from typing import Any

import pytest
import torch

from tests.runtime.training.state.changes.test_state import STEPS, plain_loop
from tests.runtime.training.strategies.sharding.generations import train

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("warning_job")]

PROGRAM = """
import math, numpy, torch
from torch import nn
from torch.nn import functional as F
from tests.runtime.training.state.changes.kinds import Base

unread = eval("lambda function, *arguments: function(*arguments)")

def energy(x, dim=1):
    return x.pow(2).sum(dim).mean()

class Running(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("value", torch.zeros(()))
        self.register_buffer("whole", torch.tensor(0))
        self.first, self.dims, self.options, self.rows = {{"dim": 0}}, [1], {{"dim": 1}}, 1
        self.linear = nn.Linear(8, 8)

    def forward(self, inputs):
        with torch.no_grad():
            self.update(inputs.detach())
        return inputs
{layers}
class Adapter(Base):
    def layer(self):
        return nn.Sequential(*(kind() for kind in Running.__subclasses__()))

    def train_step(self, state, batch, dist):
        for layer in state.model[1]:
            layer.rows = len(batch[0])
        state.optimizer.zero_grad()
        dist.backward(self.loss(state.module(batch[0]), batch))
        state.optimizer.step()
"""
NOT_UNDERSTOOD = [
    # dimensions
    "x.pow(2).sum(**self.options).mean()",
    "x.pow(2).sum(*self.dims).mean()",
    "x.pow(2).sum(self.dims).mean()",
    "x.pow(2).sum(self.options['dim']).mean()",
    "x.pow(2).sum(x.ndim - 1).mean()",
    "x.pow(2).sum(dim=list(range(x.ndim))[1:]).mean()",
    "x.pow(2).sum(dim=1 if x.ndim == 2 else 2).mean()",
    "energy(x)",
    "x.pow(2).mean(-2).sum()",
    "x.pow(2).mean(dim=(-2,)).sum()",
    # the samples are no longer the first dimension
    "x.pow(2).T.sum(0).mean()",
    "x.pow(2).t().mean(1).sum()",
    "x.transpose(0, 1).abs().sum(0).mean()",
    "x.permute(1, 0).abs().mean(-1).sum()",
    "x.movedim(0, 1).sum(0).mean()",
    "x.unsqueeze(0).sum(0).mean()",
    "x[None].sum(0).mean()",
    "x.view(1, -1, 8).sum(0).mean()",
    "x.expand(3, -1, -1).sum(0).mean()",
    "torch.stack([x, x.abs()]).sum(0).mean()",
    "torch.einsum('bc->cb', x).sum(0).mean()",
    "unread(torch.t, x).sum(0).mean()",
    "(self.linear.weight @ x.T).sum(0).mean()",
    "(x.view(-1, 2, 4).transpose(1, 2) @ x.view(-1, 2, 4)).mean()",
    # Python's sums and loops
    "sum([x, x.abs()]).mean()",
    "sum(part.abs() for part in x.chunk(2, 1)).mean()",
    "torch.tensor([row.abs().sum() for row in x]).mean()",
    "torch.tensor([x[at].abs().sum() for at in range(len(x))]).mean()",
    # divisions by the number of samples
    "(x.abs() / len(x)).sum()",
    "(x.abs() * len(x) ** -1).sum()",
    "x.abs().divide(len(x)).sum()",
    "(x.abs() * torch.full_like(x, 1 / len(x))).sum()",
    "torch.zeros(1).index_add(0, torch.zeros(len(x)).long(), x[:, 0], alpha=1 / len(x))[0]",
    "x.abs().sum() / x.shape[-2]",
    "x.abs().sum() / x.T.size(1)",
    "x.abs().sum() / self.rows",
    "*rows, _ = x.shape\nx.abs().sum() / math.prod(rows)",
    "assert (rows := len(x))\nx.abs().sum() / rows",
    "rows = 1\nif (rows := len(x)) > 0:\n    pass\nx.abs().sum() / rows",
    "rows = 1\nmatch x.ndim:\n    case 2:\n        rows = len(x)\nx.abs().sum() / rows",
    "match x.shape:\n    case (rows, _):\n        pass\nx.abs().sum() / rows",
    "try:\n    rows = self.options['rows']\nexcept KeyError:\n    rows = len(x)\nx.abs().sum() / rows",
    # sizes that are not the number of samples
    "x.abs().mean() * x.size(x.ndim - 1)",
    "x.abs().mean() * x.shape[x.ndim - 1]",
    "x.abs().mean() * x.shape[1:].numel()",
    "x.abs().mean() * len(x.T)",
    "x.abs().mean() * len(x.mean(0))",
    "self.whole += len(x.shape)\nNone",
    "self.whole += x.new_ones(()).long()\nNone",
]
UNDERSTOOD = [
    "x.pow(2).sum(dim=1).mean()",
    "x.pow(2).sum(axis=1).mean()",
    "torch.sum(x.pow(2), axis=-1, keepdims=True).mean()",
    "float(numpy.sum(x.numpy() ** 2, axis=1).mean())",
    "x.pow(2).mean(axis=1).sum()",
    "x.pow(2).sum(axis=0).mean()",
    "x.abs().sum(dim=None)",
    "x.abs().mean(-1).sum()",
    "(x**2).softmax(-1).sum(0, dtype=torch.float32)[:3].mean()",
    "F.one_hot(x.argmax(1), 8).float().mean(1).sum()",
    "self.linear(x).abs().mean(1).sum()",
    "(x @ self.linear.weight.T).abs().mean(1).sum()",
    "x.view(len(x), 2, 4).transpose(1, 2).abs().mean((1, 2)).sum()",
    "x.reshape(-1, 4).unsqueeze(1).abs().mean(2).sum()",
    "x[:, None, :4].abs().mean(2).sum()",
    "x.abs().sum() / x.shape[1]",
    "x.abs().mean() * x.shape[:-1].numel()",
    "F.mse_loss(x, x * 0, reduction='none').sum()",
    "F.mse_loss(x, x * 0, reduction='none').mean(1).sum()",
    "self.whole += x.new_tensor(len(x)).long()\nNone",
    "self.whole += torch.ones_like(x).sum().long()\nNone",
    "self.whole += (F.interpolate(x[:, None], 2 * x.shape[1:][0]) > 0).sum()\nNone",
    "self.whole += len(x) * x[..., None].shape[-2]\nNone",
    "import torch.nn.functional as local\nlocal.relu(x).sum()",
    "self.whole.fill_(value=len(x))\nNone",
    # Whatever the dimensions are, these can only be sums, or only be means, over the samples.
    "x.abs().sum(**self.first).sum()",
    "x[:, 0].abs().sum(x.ndim - 2)",
    "x.T.abs().sum(1).sum()",
    "unread(torch.abs, x).sum()",
    "unread(torch.abs, x).mean(1).mean()",
    "sum(row.abs().sum() for row in x)",
    "(x * unread(torch.abs, x).mean(1, keepdim=True)).sum()",
    "(x.T @ x).sum()",
]


def adapter_with(folder: Path, spellings: list[str], update: str) -> Any:
    """Return an adapter with a layer for each spelling, whose last line is the value that ``update`` gets."""
    layers = ""
    for number, spelling in enumerate(spellings):
        *lines, value = spelling.split("\n")
        lines += [] if value == "None" else [update.format(value)]
        body = indent("\n".join(lines), " " * 8)
        layers += f"\nclass Layer{number}(Running):\n    def update(self, x):\n{body}\n"
    file = folder / "spellings.py"
    file.write_text(PROGRAM.format(layers=layers))
    names: dict[str, Any] = {"__name__": __name__}
    exec(compile(file.read_text(), str(file), "exec"), names)
    return names["Adapter"]


@pytest.mark.parametrize("update", ["self.value.fill_({})", "self.value += {}"])
def test_each_spelling_matches_a_plain_loop_and_only_those_without_a_rule_are_named(
    tmp_path: Path, update: str, capfd: pytest.CaptureFixture[str]
) -> None:
    spellings = [*NOT_UNDERSTOOD, *UNDERSTOOD]
    kind = adapter_with(tmp_path, spellings, update)
    found, expected = train(kind, 2, steps=STEPS).state.tensors, plain_loop(kind)
    wrong = [
        spelling
        for number, spelling in enumerate(spellings)
        for name in (f"model.1.{number}.value", f"model.1.{number}.whole")
        if not torch.allclose(found[name], expected[name], rtol=1e-4)
    ]
    assert wrong == []
    log = capfd.readouterr().out
    named = [
        spelling
        for number, spelling in enumerate(spellings)
        if f"warning: The buffer '1.{number}." in log
    ]
    assert named == NOT_UNDERSTOOD
