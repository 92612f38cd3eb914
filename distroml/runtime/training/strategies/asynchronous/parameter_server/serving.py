"""``Serving``: the thread in which a rank pushes its steps, takes part in the updates and pulls their results, in order.

On a GPU the thread has a stream of its own, so that its exchanges overlap the steps that the loop computes meanwhile.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field

import torch
from msgspec import Struct
from torch import Tensor

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.recovery.transfer import gather_values
from distroml.runtime.training.step.undo.step_start import numbers_of
from distroml.runtime.training.step.weighting.weights import announce, judge_together
from distroml.runtime.training.strategies.asynchronous.parameter_server.pushes import (
    Push,
    Update,
    refusal,
)
from distroml.runtime.training.strategies.asynchronous.parameter_server.servers import Servers
from distroml.runtime.training.strategies.asynchronous.reports import (
    Requests,
    ShardReport,
    check_alike,
    combined,
    in_shard_order,
)
from distroml.runtime.training.strategies.asynchronous.spikes import Screen
from distroml.runtime.training.strategies.sharding.side_stream import stream_for


@dataclass(frozen=True)
class Contribution:
    """One rank's gradients, reports and statistics for one step. The mappings are keyed by logical shard."""

    step: int
    """The number of completed steps, including this one."""
    pushes: Mapping[int, Push]
    shards: dict[int, ShardReport]
    statistics: dict[int, bytes]
    assumed_samples: int
    """The assumed size of the global batch, by which the gradients have been divided."""
    requests: Requests
    answered: int
    """The latest checkpoint request that has already been handled."""


class PushReport(Struct, frozen=True, array_like=True):
    """The summary of a rank's step that it sends to all others before the gradients are pushed."""

    shards: dict[int, ShardReport]
    statistics: dict[int, bytes]
    unused: list[int]
    """The indices of the parameters for which the rank has no gradient."""
    actions: list[int]
    """A hash of the recorded actions of each of the rank's shards."""
    requests: Requests


@dataclass
class Applied:
    """A step that the servers have applied; the lists are by logical shard."""

    shards: list[ShardReport]
    statistics: list[bytes]
    requests: Requests
    calls_meeting: bool
    """Whether the ranks must synchronize after this step, for a reason that was unknown when they computed it."""
    changed: set[str]
    weights: dict[str, Tensor] = field(default_factory=dict)
    """The new values of the ``changed`` parameters, or empty if a rank was lost before they arrived."""
    ready: torch.Event | None = None
    """The GPU event after which ``weights`` are valid; None on the CPU."""

    def take_weights(self) -> dict[str, Tensor]:
        """Return ``weights``, made safe to use on the current stream."""
        _take_over(self.weights.values(), self.ready)
        return self.weights


class Serving:
    """A background thread that pushes, applies and pulls steps in order, between two synchronization points.

    No other thread may use the group or the servers meanwhile.

    Args:
        vote: a callback that votes on an update, given the number of completed steps (``ParameterServer.vote_after``).
        screen: a callback that checks each step for a loss spike before the servers apply it.
    """

    def __init__(
        self, servers: Servers, group: RankGroup, vote: Callable[[int], None], screen: Screen
    ) -> None:
        self._servers, self._group, self._vote, self._screen = servers, group, vote, screen
        device = servers.pieces.device
        self._stream = None if device.type == "cpu" else stream_for("serving", device)
        self._thread = ThreadPoolExecutor(1, "parameter-server", self._enter_thread)
        self._has_ended = False

    def submit(self, own: Contribution) -> Future[Applied | None]:
        """Queue a step for the servers.

        The future's result is None if an earlier step failed, or required the ranks to synchronize.
        """
        return self._thread.submit(self._serve, own, self._mark())

    def close(self) -> None:
        """Cancel the queued steps without waiting. An exchange in progress ends when the group is aborted."""
        self._thread.shutdown(wait=False, cancel_futures=True)
        if self._stream is not None:  # the training loop may use the pieces from now on
            torch.accelerator.current_stream().wait_stream(self._stream)

    def _mark(self) -> torch.Event | None:
        """Record an event after the calling thread's queued GPU work; return None on the CPU."""
        return None if self._stream is None else torch.accelerator.current_stream().record_event()

    def _enter_thread(self) -> None:
        if self._stream is not None:
            torch.accelerator.set_device_index(self._servers.pieces.device)
            torch.accelerator.set_stream(self._stream)

    def _serve(self, own: Contribution, computed: torch.Event | None) -> Applied | None:
        if self._has_ended:
            return None
        self._has_ended = True
        _take_over(
            (gradient for push in own.pushes.values() for gradient in push.gradients.values()),
            computed,
        )
        applied = self._apply(own)
        with suppress(CollectiveBroken):  # the step counts all the same
            applied.weights = self._servers.pull()
            applied.ready = self._mark()
            self._has_ended = applied.calls_meeting
        return applied

    def _apply(self, own: Contribution) -> Applied:
        names, pushes = list(self._servers.served), list(own.pushes.values())
        unused = [
            at
            for at, name in enumerate(names)
            if not any(name in push.gradients for push in pushes)
        ]
        digests = [_actions_digest(push) for push in pushes]
        own_report = PushReport(own.shards, own.statistics, unused, digests, own.requests)
        reports = gather_values(self._group, own_report, PushReport)
        shards = in_shard_order(report.shards for report in reports)
        check_alike(shards, own.step)
        self._screen(own.step, shards)
        if len({digest for report in reports for digest in report.actions}) > 1:
            raise refusal(
                f"The workers clipped or stepped their optimizers differently in step {own.step}.",
                "Decide that from values that all workers share, such as dist.step.",
            )
        nowhere = set(unused).intersection(*(report.unused for report in reports))
        used = frozenset(name for at, name in enumerate(names) if at not in nowhere)
        samples = sum(report.samples for report in shards)
        _weigh(own, shards)
        self._servers.push(own.pushes, used, samples / own.assumed_samples)
        self._vote(own.step - 1)
        changed = self._servers.update(pushes[0].actions)
        requests = combined([report.requests for report in reports])
        ends = bool(requests.flags) or any(report.stop for report in shards)
        statistics = in_shard_order(report.statistics for report in reports)
        calls_meeting = ends or requests.meeting or requests.save_request > own.answered
        return Applied(shards, statistics, requests, calls_meeting, changed)


def _take_over(tensors: Iterable[Tensor], ready: torch.Event | None) -> None:
    """Make the current stream wait for ``ready``, and keep the memory of ``tensors`` from being reused while it runs."""
    if ready is not None:
        stream = torch.accelerator.current_stream()
        stream.wait_event(ready)
        for tensor in tensors:
            tensor.record_stream(stream)


def _weigh(own: Contribution, shards: Sequence[ShardReport]) -> None:
    """Reweight this rank's gradients from sample counts to loss counts, unless the loss must be weighted by samples."""
    verdict, batch = judge_together([report.part for report in shards], is_first_step=own.step == 1)
    announce(verdict, batch, is_logged=0 in own.pushes)
    if verdict.is_by_samples:
        return
    samples, counted = (
        sum(report.samples for report in shards),
        sum(report.counted for report in shards),
    )
    for shard, push in own.pushes.items():
        due, current = shards[shard].counted * samples, shards[shard].samples * counted
        for gradient in push.gradients.values() if due != current else ():
            gradient.mul_(due / current)


def _actions_digest(push: Push) -> int:
    summary = [
        action._replace(options=[*map(numbers_of, action.options)])
        if isinstance(action, Update)
        else action
        for action in push.actions
    ]
    return zlib.crc32(repr(summary).encode())
