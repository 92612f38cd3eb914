"""Lets each rank call a partitioned model in ``evaluate`` any number of times.

Calls are computed in rounds that all ranks join. Each rank contributes at most one call to a round, and the calls pass
through the pipeline in sequence. A rank that has finished, or is about to wait in a collective, keeps joining rounds
until no rank has a call.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from distroml.runtime.training.state.modules import modes
from distroml.runtime.training.state.values.structures import unflatten
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.strategies.mesh.local_stages import LocalStages
from distroml.runtime.training.strategies.mesh.pipeline import calls
from distroml.runtime.training.strategies.mesh.pipeline.buffers import Buffers, changes
from distroml.runtime.training.strategies.mesh.pipeline.packing import flatten
from distroml.runtime.training.strategies.mesh.teams import Team


@dataclass
class Call:
    """A model call in transit: the next stage's arguments, and the caller's random state, modes and buffers."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    random: list[Tensor]
    training: bytes
    """The ``training`` flag of each module."""
    autocast: torch.dtype | None
    buffers: dict[str, Tensor]
    """The buffers that have changed since the evaluation started."""


@contextmanager
def serving(local: LocalStages, dist: Dist) -> Iterator[None]:
    """Let ``evaluate`` call the partitioned model within the block. All ranks must enter it together."""
    server = _Server(local, dist.device)
    with dist.intercepting_collectives(server.serve):
        with calls.forwarding(local.split.model, server.call):
            yield
        server.serve()


class _Server:
    def __init__(self, local: LocalStages, device: torch.device) -> None:
        self._local, self._device, self._mail = local, device, local.mail
        self._model = local.split.model
        self._buffers = Buffers(self._model)
        self._at_first = {path: tensor.clone() for path, tensor in self._buffers.values().items()}

    def call(self, /, *args: Any, **kwargs: Any) -> Any:
        """Run the model through all stages, without gradients, and return its output."""
        rank, kind = self._mail.rank, self._device.type
        training = bytes(module.training for module in self._model.modules())
        autocast = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else None
        team = self._team_of(rank)
        buffers = changes(self._at_first, self._buffers.values())
        call = Call(args, kwargs, calls.random_state(self._device), training, autocast, buffers)
        self._mail.send(("call", rank, 0), call, team.ranks_of(0))
        self._round(has_call=True)
        reply = self._mail.take(("answer",), self._local.reporter(team, rank))
        self._mail.finish()
        calls.set_random_state(reply.random, self._device)
        self._buffers.put({path: self._at_first[path] for path in buffers} | reply.buffers)
        return reply.args[0]

    def serve(self) -> None:
        """Compute this rank's stages for the other ranks' calls, until no rank has a call left."""
        own = calls.random_state(self._device)
        while self._round(has_call=False):
            self._mail.finish()
        calls.set_random_state(own, self._device)

    def _team_of(self, rank: int) -> Team:
        return next(team for team in self._local.teams if rank in team.ranks)

    def _round(self, *, has_call: bool) -> bool:
        """Run one round of calls through the pipeline, and return whether any rank had one."""
        gathered = self._local.group.all_gather(torch.tensor(has_call)).tolist()
        callers = {rank: self._team_of(rank) for rank, has_one in enumerate(gathered) if has_one}
        for stage in range(len(self._local.split.stages)):
            for caller, team in callers.items():
                if self._mail.rank in team.ranks_of(stage):
                    self._pass_on(caller, team, stage)
        if callers:  # an evaluation's results cannot be rolled back, so confirm the exchanges first
            self._local.transport.finish()
        return bool(callers)

    def _pass_on(self, caller: int, team: Team, stage: int) -> None:
        mail, rank = self._mail, self._mail.rank
        source = team.source(rank, stage, stage - 1) if stage else caller
        call = mail.take(("call", caller, stage), source)
        self._compute(call, team, stage)
        if stage < self._local.split.last_stage:
            mail.send(("call", caller, stage + 1), call, team.targets(rank, stage, stage + 1))
        elif self._local.reporter(team, caller) == rank:
            mail.send(("answer",), call, [caller])

    def _compute(self, call: Call, team: Team, stage: int) -> None:
        """Advance a call by one stage."""
        buffers = self._at_first | call.buffers
        with (
            modes.kept(self._model),
            torch.no_grad(),
            torch.autocast(self._device.type, call.autocast, enabled=call.autocast is not None),
            self._local.computing(team, stage),
            self._buffers.copied(buffers, is_part=False),
        ):
            for module, training in zip(self._model.modules(), call.training, strict=True):
                module.training = bool(training)
            calls.set_random_state(call.random, self._device)
            outputs = self._local.forward(stage, call.args, call.kwargs)
            # Slices are joined here, since only one of their ranks may send them on.
            call.args, call.kwargs = (unflatten(*flatten(outputs)),), {}
        call.random = calls.random_state(self._device)
        call.buffers = changes(self._at_first, buffers)
