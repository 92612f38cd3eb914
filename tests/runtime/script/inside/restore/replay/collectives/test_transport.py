"""Sums in the memory that the ranks of a host share."""

from __future__ import annotations

from functools import reduce

import pytest
import torch

from distroml.runtime.script.inside.restore.replay.collectives import transport
from distroml.runtime.script.inside.restore.replay.collectives.operation import Kind, Operation
from distroml.runtime.script.inside.restore.replay.collectives.transport import Transport
from distroml.runtime.training.communication.backends.gloo import RankGroup
from tests.runtime.worker.rank_threads import run_ranks


@pytest.mark.parametrize("size", [2, 4])
def test_ranks_that_divide_a_sum_add_in_their_order(
    size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"SLOT_BYTES": 4096, "MAX_UNDIVIDED_BYTES": 0, "SHARE_AFTER": 1}.items():
        monkeypatch.setattr(transport, name, value)
    cases = [torch.randn(size, length).bfloat16() for length in (5377, 10_007, 8192)]

    def add(group: RankGroup) -> None:
        line = Transport(group, group.ranks, "world", may_share=True)
        for rows in cases:
            sent = rows[group.rank].clone()
            (entry,), _ = line.exchange([Operation(Kind.GRADIENTS, sent, None, "SUM")], None, None)
            assert entry.result.data_ptr() == line._shared_sum.data_ptr()
            assert torch.equal(entry.result.view(sent.dtype), reduce(torch.add, rows))
            assert torch.equal(sent, rows[group.rank])

    run_ranks(size, add)
