"""Groups whose ranks do not all talk to each other get the results and the errors of small ones."""

from __future__ import annotations

import struct
from functools import reduce

import pytest
import torch
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.model.nodes.locations import Location
from distroml.runtime.script.inside.restore.replay.collectives import network
from distroml.runtime.script.inside.restore.replay.collectives.headers import Comparison
from distroml.runtime.script.inside.restore.replay.collectives.holders import (
    HOLDERS,
    primaries_of,
    spread_holders,
)
from distroml.runtime.script.inside.restore.replay.collectives.operation import (
    REDUCTIONS,
    Kind,
    Operation,
    tensor_of,
)
from distroml.runtime.script.inside.restore.replay.collectives.peers import FIRST_BYTES, Peers
from distroml.runtime.script.inside.restore.replay.collectives.transport import Transport
from distroml.runtime.training.communication.backends.gloo import RankGroup
from tests.runtime.script.inside.restore.replay.collectives.mailboxes import MailGroup, run_on
from tests.runtime.worker.rank_threads import run_ranks

PLACEMENTS = {
    "one host": [0] * 9,
    "a replacement on a spare host": [0] * 4 + [1, 1, 3, 1] + [2] * 3,
    "a host each": list(range(13)),
    "three levels": [rank // 8 for rank in range(67)],
}


def exchanged(group: MailGroup, *operations: Operation):
    return Transport(group, group.ranks, "world").exchange(operations, None, None)


@pytest.mark.parametrize(
    "placement",
    [*list(PLACEMENTS)[:-1], pytest.param("three levels", marks=pytest.mark.integration)],
)
def test_each_collective_has_the_bits_of_rank_order_wherever_the_ranks_are(
    placement: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(network, "MESSAGE_BYTES", 4096)
    size = len(hosts := PLACEMENTS[placement])
    cases: list[tuple[list[Operation], Tensor]] = []
    for length in (3, 5001):
        rows = torch.randn(size, length).bfloat16()
        for name in ("SUM", "MAX"):
            sent = [Operation(Kind.REDUCE, row.clone(), reduction=name) for row in rows]
            cases.append((sent, reduce(REDUCTIONS[name], rows)))
        cases.append(([Operation(Kind.BROADCAST, row, 5) for row in rows], rows[5]))
        cases.append(([Operation(Kind.GATHER, row) for row in rows], rows.view(-1)))
        objects = [row[: length if rank == 5 else rank % 2] for rank, row in enumerate(rows)]
        for root, result in ((None, torch.cat(objects)), (5, objects[5])):
            cases.append(([Operation(Kind.OBJECTS, each, root) for each in objects], result))

    def work(group: MailGroup) -> list[bool]:
        line, found = Transport(group, group.ranks, "group"), []
        for sent, expected in cases:
            (entry,), _ = line.exchange([sent[group.rank]], None, None)
            found.append(entry.result.view(expected.dtype).equal(expected))
        return [*found, entry.digests == [each.digest(rank) for rank, each in enumerate(sent)]]

    assert run_on(hosts, work) == [[True] * (len(cases) + 1)] * size


def test_ranks_in_different_collectives_all_get_an_error_that_names_both() -> None:
    def work(group: MailGroup) -> str:
        odd = Operation(Kind.GATHER, torch.zeros(2))
        with pytest.raises(DistroMLError) as raised:
            exchanged(group, odd if group.rank == 10 else Operation(Kind.BARRIER))
        return str(raised.value).partition(". ")[0]

    errors = run_on([0] * 12, work)
    assert errors.pop(10) == "Rank 10 is at a gather of 8 bytes while rank 0 is at a barrier"
    assert {error.partition(" is ")[2] for error in errors} == {
        "at a barrier while rank 10 is at a gather of 8 bytes"
    }


def test_a_reduction_that_torch_refuses_fails_on_every_rank() -> None:
    def work(group: MailGroup) -> None:
        with pytest.raises(RuntimeError, match="not implemented for 'Float'"):
            exchanged(group, Operation(Kind.REDUCE, torch.zeros(2), reduction="BAND"))

    run_on([0] * 9, work)


@pytest.mark.parametrize(
    ("odd", "expected"),
    [
        (Comparison([4], [1, 9], {b"a"}, {"x"}, "why"), (True, True, {b"a"}, {"x"}, "why")),
        (Comparison([4], [1, 8], {b"a"}, set(), ""), (True, False, {b"a"}, set(), "")),
        (Comparison([5], [1, None], set(), set(), ""), (False, True, set(), set(), "")),
        (None, (False, True, {b"a", b"b"}, set(), "")),
    ],
)
def test_every_rank_learns_how_one_far_from_the_root_differs(odd, expected) -> None:
    def work(group: MailGroup):
        usual = Comparison([4], [1, 9 if group.rank == 1 else None], {b"a", b"b"}, set(), "")
        operation = Operation(Kind.BARRIER, comparison=odd if group.rank == 9 else usual)
        (entry,), _ = exchanged(group, operation)
        found = entry.comparison
        return found.are_together, found.are_equal, found.logs, found.late, found.why_copied

    assert run_on([0] * 10, work) == [expected] * 10


def test_no_rank_has_a_result_before_all_holders_have_their_parcels() -> None:
    hosts, kept = [rank // 4 for rank in range(12)], {}

    def work(group: MailGroup) -> int:
        operation = Operation(Kind.BARRIER, notes=bytes([group.rank]) * 2 * FIRST_BYTES)
        line = Transport(group, group.ranks, "world")
        line.exchange([operation], None, None, lambda backups: kept.update({group.rank: backups}))
        return len(kept)

    assert run_on(hosts, work) == [12] * 12
    for rank, backups in kept.items():
        assert {primary: backup.notes for primary, backup in backups.items()} == {
            primary: bytes([primary]) * 2 * FIRST_BYTES
            for primary in (rank, *primaries_of(rank, spread_holders(hosts, ())))
        }


@pytest.mark.parametrize("size", [9, 16, 67, 512])
def test_ranks_share_the_holding_evenly_and_no_rack_has_all_holders_of_a_rank(size: int) -> None:
    hosts = [rank // 3 for rank in range(size)]
    racks = [Location(rack=f"r{host % 2}") for host in hosts]
    holders = spread_holders(hosts, racks)
    assert sorted(holder for each in holders for holder in each) == sorted([*range(size)] * HOLDERS)
    for rank, each in enumerate(holders):
        assert len({rank, *each}) == 1 + HOLDERS
        assert len({racks[one] for one in (rank, *each)}) == 2


def test_a_host_with_nearly_all_ranks_may_be_lost() -> None:
    assert all(8 in holders for holders in spread_holders([0] * 8 + [1], ())[:8])


def test_gloo_carries_no_padding_and_a_meeting_understands_a_version_that_pads() -> None:
    def work(group: RankGroup) -> tuple[bytes, int]:
        line = group.sub(group.ranks, "meeting")
        if group.rank == 0:
            return Peers(line).gather_directly(b"new")[1], group.bytes_sent
        padded = tensor_of((struct.pack("q", 3) + b"old").ljust(8 + 24 * 1024))
        return line.all_gather(padded)[0, 8:11].numpy().tobytes(), group.bytes_sent

    assert run_ranks(2, work) == [(b"old", 8 + 3), (b"new", 8 + 24 * 1024)]
