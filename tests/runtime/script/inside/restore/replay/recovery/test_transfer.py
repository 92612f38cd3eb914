"""A value arrives as the first holder has it, whatever the other holders have."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from distroml.runtime.script.inside.restore.replay.recovery import reserve
from distroml.runtime.script.inside.restore.replay.recovery.transfer import send_value
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.recovery.device_transfer import Delivery
from tests.runtime.worker.rank_threads import run_ranks

LARGE = torch.arange(300.0 * 301).view(300, 301)
VALUE = [
    torch.nn.Parameter(LARGE),
    LARGE.t(),
    LARGE + 1,
    LARGE[0].bfloat16(),
    LARGE[0, 1],
    LARGE[:0],
]


def test_holders_share_the_work_if_their_tensors_fit() -> None:
    held = {1: VALUE, 0: [tensor * 2 for tensor in VALUE], 2: VALUE[1:]}

    def take_part(group: RankGroup) -> tuple[Any, int]:
        value = send_value(group, lambda: held[group.rank], [*held], [3], Delivery())
        group.wait_for_slowest()
        return value, group.bytes_sent

    values, sent = zip(*run_ranks(5, take_part), strict=True)
    torch.testing.assert_close(values[3], VALUE, rtol=0, atol=0)
    assert all(tensor.untyped_storage().nbytes() == tensor.nbytes for tensor in values[3])
    assert [size_bytes >= LARGE.nbytes for size_bytes in sent] == [True, True, False, False, False]


def test_a_reserve_has_touched_all_the_memory_for_the_sizes_that_it_was_given(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reserve, "BLOCK_BYTES", 1024)
    sizes = [5000, 100, 700, 300, 1024, 1, 5000]
    (memory := reserve.Reserve()).touch(sizes, enough=bool)
    monkeypatch.delattr(reserve.host_memory, "allocate")
    taken = [memory.take(size_bytes) for size_bytes in sizes]
    for number, part in enumerate(taken):
        part[:] = bytes([number]) * sizes[number]
    assert [set(part) for part in taken] == [{number} for number in range(len(sizes))]
