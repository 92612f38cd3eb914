"""``--keep-batch-of`` changes each loader once, and says if it cannot."""

import pytest
from torch.utils.data import BatchSampler, DataLoader, TensorDataset

from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.state.resizes import widening


@pytest.fixture(autouse=True)
def said(monkeypatch):
    """Widen the batches of four ranks for two, and return what is said."""
    lines = []
    for name, value in {line.BATCH_RANKS: "4", "WORLD_SIZE": "2", "RANK": "0"}.items():
        monkeypatch.setenv(name, value)
    for name, value in {"_given": {}, "_has_widened": False, "_has_warned": False}.items():
        monkeypatch.setattr(widening, name, value)
    monkeypatch.setattr(widening, "say", lines.append)
    monkeypatch.setattr(DataLoader, "__init__", DataLoader.__init__)
    widening.install.__wrapped__()
    return lines


def test_a_loader_that_is_made_again_is_widened_once(said):
    first = DataLoader(TensorDataset(), 8)
    again = DataLoader(first.dataset, batch_size=first.batch_size)
    sampled = DataLoader(range(9), batch_sampler=BatchSampler(range(9), 2, drop_last=False))
    widening.warn_if_unused()
    assert (first.batch_size, again.batch_size, [*map(len, sampled)]) == (16, 16, [4, 4, 1])
    assert (said, widening.clause()) == ([], "its loaders keep the batch of 4 ranks")


def test_a_batch_sampler_of_the_script_is_named_once(said):
    assert [*map(len, DataLoader(range(3), batch_sampler=[[0, 1], [2]]))] == [2, 1]
    widening.warn_if_unused()
    assert [text.rpartition("since ")[2] for text in said] == ["a DataLoader has its own batch sampler, a list"]  # fmt: skip
    assert not widening.clause()


def test_a_script_without_a_loader_is_told(said):
    widening.warn_if_unused()
    assert "has made no DataLoader" in said[0]
