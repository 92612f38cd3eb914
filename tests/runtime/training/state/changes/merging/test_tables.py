"""A large table gets the same bits as one that is exchanged whole, at the cost of the rows that change."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from distroml.runtime.training.state.changes.merging import tables
from distroml.runtime.training.state.changes.merging.writes import stamp_of
from distroml.runtime.training.step import running_stats
from tests.runtime.training.state.changes.merging.programs import STEPS, program
from tests.runtime.training.strategies.sharding.generations import train

BUFFER = "self.register_buffer('table', torch.ones(12_000, 6))"
USE = "ids = ids + 7 * dist.step\nscale = layer.table[ids, :3]\n"
BY_ROWS = {
    "constant": {"step": USE},
    "set": {"step": USE + "layer.table[-ids] = x"},
    "attribute": {
        "init": "self.table = torch.ones(12_000, 6)",
        "step": USE + "layer.table[ids] += x",
    },
    "through data": {"step": USE + "layer.table.data.index_copy_(0, ids, x)"},
    "added": {"step": USE + "layer.table.index_add_(0, ids % 5, x)"},
    "in conflict": {"step": USE + "layer.table[: len(x)] = x"},
    "after the update": {"step": USE, "after": "layer.table[7 * dist.step + 7] = 2"},
}
OTHERS = {
    "through a view": {"step": USE + "layer.table.data[7].mul_(0.5)\nlayer.table[ids + 1] = x"},
    "replaced": {"step": USE + "layer.table = layer.table.index_copy(0, ids, x)"},
    "transposed": {
        "init": "self.register_buffer('table', torch.ones(6, 12_000).T)",
        "step": USE + "layer.table[ids] = x",
    },
    "through numpy": {
        "init": BUFFER + "\nself.write = self.table.numpy().__setitem__",
        "step": USE + "layer.write(ids.numpy(), x.numpy())",
    },
}


@pytest.mark.integration
@pytest.mark.parametrize("name", BY_ROWS | OTHERS)
def test_merging_by_rows_matches_exchanging_the_whole_table(
    tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    kind = program(tmp_path, **{"init": BUFFER} | (BY_ROWS | OTHERS)[name])
    fields: dict[str, Any] = {"steps": STEPS, "hyperparameters": {"accumulate": 2}}
    by_rows = [train(kind, 3, ranks=2, **fields).digest, train(kind, 1, **fields).digest]
    monkeypatch.setattr(running_stats, "is_table", lambda _: False)
    assert by_rows == [train(kind, workers, ranks=1, **fields).digest for workers in (3, 1)]


@pytest.mark.integration
@pytest.mark.parametrize("name", BY_ROWS)
def test_steps_neither_compare_nor_send_the_other_rows(
    tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    compare = Mock(wraps=tables._differing)
    monkeypatch.setattr(tables, "_differing", compare)
    trained = train(program(tmp_path, **{"init": BUFFER} | BY_ROWS[name]), 2, steps=10)
    assert compare.call_count <= 4  # the runtime looks at the whole state after the first step
    assert trained.ranks[0].sent_bytes < 12_000 * 6 * 4 / 5


@pytest.mark.integration
def test_a_constant_in_the_memory_of_numpy_is_compared_only_at_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    init = "self.register_buffer('table', torch.from_numpy(torch.ones(12_000, 6).numpy()))"
    kind, counts = program(tmp_path, init=init, step=USE), []
    for steps in (5, 10):
        compare = Mock(wraps=tables._differing)
        monkeypatch.setattr(tables, "_differing", compare)
        train(kind, 2, ranks=1, steps=steps)
        counts.append(compare.call_count)
    assert counts[0] == counts[1] > 0


@pytest.mark.integration
def test_ranks_that_begin_with_different_tables_get_their_mean(tmp_path: Path) -> None:
    init = BUFFER + "\nLayer.built = getattr(Layer, 'built', 0) + 1\nself.table[5] = Layer.built"
    table = train(program(tmp_path, init=init), 2, steps=STEPS).state.tensors["model.1.table"]
    assert table[4:6, 0].tolist() == [1, 1.5]


def test_a_stamp_changes_with_writes_only_and_moves_no_memory() -> None:
    tensor = torch.zeros(4, 4)
    address, before = tensor.data_ptr(), stamp_of(tensor)
    assert not (tensor[torch.tensor([1])] @ tensor).any()
    assert stamp_of(tensor) == before
    tensor.data[0].add_(1)
    assert stamp_of(tensor) != before
    assert tensor.data_ptr() == address


@pytest.mark.slow
def test_a_compiled_function_may_write_it(tmp_path: Path) -> None:
    init = (
        BUFFER
        + "\nself.write = torch.compile(lambda t, i, x: t.index_copy_(0, i, x), backend='aot_eager', fullgraph=True)"
    )
    step = "layer.table[ids + 1] = x\nlayer.write(layer.table, ids, x)"
    trained = train(program(tmp_path, init=init, step=step), 2, ranks=1, steps=STEPS)
    table = trained.state.tensors["model.1.table"]
    assert table[0:168:7].equal(table[1:168:7])
    assert table[0:168:7].ne(1).all()
