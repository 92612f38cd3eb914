"""Adapters that show what a worker keeps, or bring it into rare situations of a recovery."""

from __future__ import annotations

import gc
import os
import signal
from itertools import count
from pathlib import Path
from typing import Any
from unittest import mock

import torch

from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.recovery import vote
from distroml.runtime.training.state.modules.meta_parameters import is_hollow
from distroml.runtime.training.strategies.asynchronous.parameter_server import (
    strategy as parameter_server,
)
from distroml.runtime.training.strategies.sharding import base as sharded
from distroml.runtime.training.strategies.sharding.pieces import Pieces
from distroml.runtime.worker import sharded_recovery

DOUBTED_STEP = 3
_kept: list[Any] = []


class Counted(BuiltinAdapter):
    """Reports the bytes of all tensors that are alive. It keeps each generation's ``dist``, as a reference cycle might."""

    def set_up(self, dist: Any) -> None:
        gc.disable()
        _kept.append(dist)

    def evaluate(self, state: Any, dist: Any) -> dict[str, float]:
        tensors = (
            one for one in gc.get_objects() if type(one) in (torch.Tensor, torch.nn.Parameter)
        )
        storages = (one.untyped_storage() for one in tensors if not one.is_meta)
        return {"live_bytes": sum({one.data_ptr(): one.nbytes() for one in storages}.values())}


class Reading(BuiltinAdapter):
    """Says how many pieces it holds while it reads those of a checkpoint."""

    def init_distributed(self, plan: Any) -> None:
        read_regions = sharded_recovery.read_regions

        def reading(*arguments: Any) -> Any:
            (pieces,) = (one for one in gc.get_objects() if type(one) is Pieces)
            print(f"reads beside {len(pieces.held)} pieces", flush=True)
            return read_regions(*arguments)

        mock.patch.object(sharded_recovery, "read_regions", reading).start()


class Doubting(BuiltinAdapter):
    """In one step rank 0 is cut off while it waits for votes, and rank 1 before it votes. No copy fits into memory."""

    def set_up(self, dist: Any) -> None:
        votes = count()  # not dist.step, which a parameter server's vote lags behind

        def all_will_update(group: Any) -> bool:
            if (group.generation, next(votes)) != (1, DOUBTED_STEP):
                return vote.all_will_update(group)
            group.barrier()
            if group.rank == 1:
                raise CollectiveBroken("cut off before the vote")
            return vote.all_will_update(group)

        mock.patch.object(vote, "IN_MEMORY_BYTES", 0).start()
        for strategy in (sharded, parameter_server):
            mock.patch.object(strategy, "all_will_update", all_will_update).start()
        print(f"has {_spill_files()} files", flush=True)

    def evaluate(self, state: Any, dist: Any) -> dict[str, float]:
        return {"files": _spill_files()}


class Bereaved(BuiltinAdapter):
    """Rank 1 dies in the second step. Rank 0, which then has the only state, dies when it is to send it."""

    def build_model(self, spec: Any) -> Any:
        _kept.append(super().build_model(spec))
        return _kept[-1]

    def init_distributed(self, plan: Any) -> None:
        mock.patch.object(sharded_recovery, "send_pieces", _send_or_die).start()

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        if (dist.group.generation, dist.rank, dist.step) == (1, 1, 1):
            os.kill(os.getpid(), signal.SIGKILL)
        return super().train_step(state, batch, dist)


_send_pieces = sharded_recovery.send_pieces


def _send_or_die(group: Any, *rest: Any) -> Any:
    if group.generation == 2 and group.rank == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    if group.generation == 2:
        print(
            f"waits with a hollow model: {all(map(is_hollow, _kept[-1].parameters()))}", flush=True
        )
    return _send_pieces(group, *rest)


def _spill_files() -> int:
    lines = Path("/proc/self/maps").read_text().splitlines()
    return sum(" rw-s " in one and "(deleted)" in one and "memfd" not in one for one in lines)
