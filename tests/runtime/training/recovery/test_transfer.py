"""Pieces between pairs of ranks."""

import pytest
import torch

from distroml.model.layout.versions import Move
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.training.recovery import transfer
from distroml.runtime.training.state.train_state import StateBlob
from tests.runtime.worker.rank_threads import run_ranks


def piece_of(number):
    region = Region.whole((5, 9)).chunk(number, 4, dimension=1)
    tensors = {
        "columns": torch.arange(45.0).view(5, 9)[region.index],
        "corner": torch.eye(3)[:1, 0],
        "step": torch.tensor(number),
        "odd": torch.full((7 * number + 1,), number, dtype=torch.bfloat16),
    }
    return StateBlob(tensors, {}, {"columns": region})


@pytest.mark.parametrize("round_bytes", [30, 2**20])
def test_pieces_arrive_as_they_were(monkeypatch, round_bytes):
    monkeypatch.setattr(transfer, "ROUND_BYTES", round_bytes)
    moves = [Move(0, 0, 1), Move(0, 0, 2), Move(1, 1, 0), Move(2, 1, 2), Move(3, 1, 2)]

    def work(group):
        own = {move.piece: piece_of(move.piece) for move in moves if move.source == group.rank}
        return transfer.send_pieces(group, moves, own)

    by_rank = run_ranks(4, work)
    assert [sorted(one) for one in by_rank] == [[1], [0], [0, 2, 3], []]
    for arrived in by_rank:
        for number, blob in arrived.items():
            torch.testing.assert_close(blob.tensors, piece_of(number).tensors, rtol=0, atol=0)
            assert blob.regions == piece_of(number).regions
