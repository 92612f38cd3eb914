"""Exchanges fingerprints between holders. While they agree, each rank sends only one short row of numbers."""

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
"""A prime that is small enough for a float to sum the checksums of all ranks exactly."""
_STATE, _TRACE = 0, 1
_KINDS = (_STATE, _TRACE)


class Compared(NamedTuple):
    """The outcome of a comparison, equal on all ranks."""

    state: list[Difference]
    trace: list[Difference]
    """The differences in the trace, in step order."""
    timings: list[Timing]


class Holders:
    """Compares fingerprints among the ranks that hold the same piece and round identically."""

    def __init__(self, group: RankGroup, layout: Layout, roundings: Sequence[str]) -> None:
        self._group = group
        self.exchange_ns = 0
        """The duration of the last exchange of rows."""
        self._circles: list[tuple[int, list[int]]] = []
        self._columns: list[dict[int, int]] = [{} for _ in roundings]
        """The column of each piece in each rank's row."""
        for piece, ranks in ((COMMON, range(len(roundings))), *enumerate(layout.holders)):
            by_rounding: dict[str, list[int]] = defaultdict(list)
            for rank in sorted(ranks):
                by_rounding[roundings[rank]].append(rank)
            self._circles += [(piece, peers) for peers in by_rounding.values() if len(peers) > 1]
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
        """The pieces that this rank compares."""

    def __bool__(self) -> bool:
        return bool(self._circles)

    def balance(self, own: Mapping[int, int | Tensor]) -> int:
        """Return a checksum of this rank's fingerprints that cancels out across holders that agree.

        In that case the checksums of all ranks sum to a multiple of ``BALANCE_MODULUS``.
        """
        return (
            sum(self._factors[piece] * int(value) for piece, value in own.items()) % BALANCE_MODULUS
        )

    def compare(self, state: Named, trace: Named, timing: Timing) -> Compared:
        """Compare state and trace fingerprints across holders. All ranks must call this together.

        A rank that omits a piece is left out of that piece's comparison.
        """
        own = [state, trace]
        row = [*timing, *[0] * (self._width - len(timing))]
        for piece, column in self._columns[self._group.rank].items():
            for kind in _KINDS:
                row[column + kind] = summary(own[kind][piece]) if piece in own[kind] else 0
        began_ns = time.perf_counter_ns()
        rows = self._group.all_gather(torch.from_numpy(np.array(row, np.int64))).tolist()
        self.exchange_ns = time.perf_counter_ns() - began_ns
        of_state, of_trace = (self._differences(rows, kind, own[kind]) for kind in _KINDS)
        of_trace.sort(key=lambda difference: step_of(difference.name))
        return Compared(of_state, of_trace, [Timing(*rank_row[: len(timing)]) for rank_row in rows])

    def _differences(self, rows: list[list[int]], kind: int, own: Named) -> list[Difference]:
        """Return the entries that differ. If summaries differ, one rank per side sends its full fingerprints."""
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
        details = {
            piece: dict(own[piece])
            for piece, sides in split
            if any(side[0] == me for side in sides)
        }
        gathered = gather_values(self._group, details, dict[int, dict[str, int]])
        differences = []
        for piece, piece_sides in split:
            for name in sorted({name for side in piece_sides for name in gathered[side[0]][piece]}):
                by_value: dict[int | None, list[int]] = defaultdict(list)
                for side in piece_sides:
                    by_value[gathered[side[0]][piece].get(name)] += side
                if kind == _TRACE:  # a rank that joined later has fewer entries
                    by_value.pop(None, None)
                if len(by_value) > 1:
                    ordered = {value: sorted(side) for value, side in by_value.items()}
                    differences.append(Difference(piece, name, ordered))
        return differences


def sent_to(
    group: RankGroup, own: Tensor | None, source: int, targets: Sequence[int]
) -> Tensor | None:
    """Send a tensor from ``source`` to ``targets``, and return it there in host memory. All ranks call this."""
    outgoing = {0: StateBlob({"": own}, {})} if own is not None and group.rank == source else {}
    received = send_pieces(group, [Move(0, source, target) for target in targets], outgoing)
    return received[0].tensors[""] if received else None
