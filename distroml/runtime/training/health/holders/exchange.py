"""What holders send each other. While they agree that is one row of a few numbers from each rank."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from distroml.model.layout.pieces import COMMON, Layout
from distroml.model.layout.versions import Move
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.health.fingerprint import summary
from distroml.runtime.training.health.holders.evidence import Difference
from distroml.runtime.training.health.holders.pace import Timing
from distroml.runtime.training.health.holders.trace import step_of
from distroml.runtime.training.recovery.transfer import gather_values, send_pieces
from distroml.runtime.training.state.train_state import StateBlob

Named = Mapping[int, Mapping[str, int]]
"""Fingerprints by piece and name."""
BALANCE_MODULUS = 2**31 - 1
"""A prime, so small that a float adds up the balances of all ranks exactly."""
_STATE, _TRACE = 0, 1
_KINDS = (_STATE, _TRACE)


class Compared(NamedTuple):
    """The outcome of a comparison, equal on all ranks."""

    state: list[Difference]
    trace: list[Difference]
    """In the order of their steps."""
    timings: list[Timing]


class Holders:
    """Who compares what with whom: the holders of a piece that round alike."""

    def __init__(self, group: RankGroup, layout: Layout, roundings: Sequence[str]) -> None:
        self._group = group
        self.exchange_ns = 0
        """What the last exchange of rows took."""
        self._circles: list[tuple[int, list[int]]] = []
        self._columns: list[dict[int, int]] = [{} for _ in roundings]
        """For each rank, where its row has each piece."""
        for piece, ranks in ((COMMON, range(len(roundings))), *enumerate(layout.holders)):
            alike: dict[str, list[int]] = defaultdict(list)
            for rank in sorted(ranks):
                alike[roundings[rank]].append(rank)
            self._circles += [(piece, some) for some in alike.values() if len(some) > 1]
        for piece, ranks in self._circles:
            for columns in (self._columns[rank] for rank in ranks):
                columns[piece] = len(Timing._fields) + len(_KINDS) * len(columns)
        self._width = len(Timing._fields) + len(_KINDS) * max(map(len, self._columns))
        self._factors = {
            piece: 1 - len(ranks) if ranks[0] == group.rank else 1
            for piece, ranks in self._circles
            if group.rank in ranks
        }
        self.pieces = self._columns[group.rank].keys()
        """Those that this rank compares."""

    def __bool__(self) -> bool:
        return bool(self._circles)

    def balance(self, own: Mapping[int, int | Tensor]) -> int:
        """One number for this rank's fingerprints by piece. Those of all ranks add up to a multiple of the modulus if holders agree."""
        return sum(self._factors[piece] * int(one) for piece, one in own.items()) % BALANCE_MODULUS

    def compare(self, state: Named, trace: Named, timing: Timing) -> Compared:
        """All ranks call it. A piece that a rank leaves out is not compared with that rank."""
        own = [state, trace]
        row = [*timing, *[0] * (self._width - len(timing))]
        for piece, column in self._columns[self._group.rank].items():
            for kind in _KINDS:
                row[column + kind] = summary(own[kind][piece]) if piece in own[kind] else 0
        began_ns = time.perf_counter_ns()
        rows = self._group.all_gather(torch.from_numpy(np.array(row, np.int64))).tolist()
        self.exchange_ns = time.perf_counter_ns() - began_ns
        of_state, of_trace = (self._differences(rows, kind, own[kind]) for kind in _KINDS)
        of_trace.sort(key=lambda one: step_of(one.name))
        return Compared(of_state, of_trace, [Timing(*one[: len(timing)]) for one in rows])

    def _differences(self, rows: list[list[int]], kind: int, own: Named) -> list[Difference]:
        """Where summaries differ, one rank of each side tells what is behind its own."""
        split: list[tuple[int, list[list[int]]]] = []
        for piece, ranks in self._circles:
            sides: dict[int, list[int]] = defaultdict(list)
            for rank in ranks:
                sides[rows[rank][self._columns[rank][piece] + kind]].append(rank)
            sides.pop(0, None)
            if len(sides) > 1:
                split.append((piece, list(sides.values())))
        if not split:
            return []
        me = self._group.rank
        mine = {
            piece: dict(own[piece]) for piece, sides in split if any(one[0] == me for one in sides)
        }
        told = gather_values(self._group, mine, dict[int, dict[str, int]])
        found = []
        for piece, some in split:
            for name in sorted({name for side in some for name in told[side[0]][piece]}):
                by_value: dict[int | None, list[int]] = defaultdict(list)
                for side in some:
                    by_value[told[side[0]][piece].get(name)] += side
                if kind == _TRACE:  # a rank that joined later has fewer entries
                    by_value.pop(None, None)
                if len(by_value) > 1:
                    ordered = {value: sorted(side) for value, side in by_value.items()}
                    found.append(Difference(piece, name, ordered))
        return found


def sent_to(
    group: RankGroup, own: Tensor | None, source: int, targets: Sequence[int]
) -> Tensor | None:
    """On ``targets``, the tensor that ``source`` has, in host memory. All ranks call it."""
    given = {0: StateBlob({"": own}, {})} if own is not None and group.rank == source else {}
    came = send_pieces(group, [Move(0, source, one) for one in targets], given)
    return came[0].tensors[""] if came else None
