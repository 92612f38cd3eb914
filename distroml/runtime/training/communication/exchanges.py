"""The collectives and barriers that adapters may use in addition to the gradient exchange."""

from __future__ import annotations

import operator
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import torch

from distroml.errors import DistroMLError
from distroml.runtime.control.worker_side.barriers import NotMet, WorkerBarriers
from distroml.runtime.training.communication.backends.gloo import COLLECTIVE_TIMEOUT_S, RankGroup
from distroml.runtime.training.communication.communicator import Communicator
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.communication.logical_shards import LogicalShards

MAX_BARRIER_NAME_CHARS = 100


class Exchanges(Communicator):
    """The communication methods of ``Dist``: collectives, messages and barriers among the ranks of a generation.

    Args:
        meetings: the client for barriers through the control plane, or None if the process has no agent.
    """

    _group: RankGroup

    def __init__(
        self,
        group: RankGroup,
        shards: LogicalShards,
        meetings: WorkerBarriers | None = None,
        device: torch.device = CPU,
    ) -> None:
        super().__init__(group, device, "gloo" if device == CPU else "nccl")
        self.shards = shards
        self._meetings = meetings
        self.before_exchange: Callable[[], None] | None = None
        """The hook that ``intercepting_collectives`` has set."""
        self.has_exchanged = False
        """Whether ``train_step`` has used a collective."""
        self.collective_calls: Counter[str] = Counter()
        """The number of calls that ``train_step`` has made to each collective."""
        self._met = 0
        """Barriers that this rank has passed in this generation."""

    @property
    def _in_step(self) -> bool:
        """Whether ``train_step`` is running."""
        return False

    @property
    def is_concluded(self) -> bool:
        """Whether the current step has exchanged its gradients, so that its parameters may have changed."""
        return False

    @property
    def group(self) -> RankGroup:
        """The underlying group of ranks, for an adapter's own collectives. Accessing it counts as an exchange."""
        self._may_exchange("group")
        return self._group

    @property
    def runtime_group(self) -> RankGroup:
        """The group, for the runtime's own collectives, which the rules for ``train_step`` do not restrict."""
        return self._group

    @contextmanager
    def intercepting_collectives(self, hook: Callable[[], None]) -> Iterator[None]:
        """Call ``hook`` before each collective, for a strategy that must serve other ranks before it waits for them."""
        previous, self.before_exchange = self.before_exchange, hook
        try:
            yield
        finally:
            self.before_exchange = previous

    def check_generation(self) -> None:
        """Raise ``CollectiveBroken`` if a rank is gone. Unlike a use of ``group``, this does not count as an exchange."""
        self._group.check()

    def weighted_mean(self, means: Sequence[float], weight: float) -> list[float]:
        """Return the weighted average of each of ``means`` over all ranks, where this rank has ``weight``.

        The sums run in rank order. If all weights are 0, the averages are 0.
        """
        self._may_exchange("weighted_mean")
        rows = self.all_gather([weight, *(0.0 if weight == 0 else m * weight for m in means)])
        total = sum(row[0] for row in rows)
        return [
            sum(row[i] for row in rows) / total if total else 0.0 for i in range(1, len(rows[0]))
        ]

    def barrier(self, name: str, timeout_s: float = COLLECTIVE_TIMEOUT_S) -> None:
        """Block until every rank has reached the barrier ``name``. This is ``agree`` without a value."""
        self._may_exchange("barrier")
        self.agree(name, 0, timeout_s)

    def agree(self, name: str, value: int, timeout_s: float = COLLECTIVE_TIMEOUT_S) -> int:
        """Block until every rank has made this call, and return the largest ``value`` that any rank passed.

        The call goes through the control plane instead of a collective, so it costs milliseconds and may wait for
        minutes. All ranks must make the same calls in the same order. A call may be retried after a timeout; the value
        of the first try then counts.

        Args:
            name: a label for error messages, of 1 to 100 characters.
            value: a signed 64-bit integer.

        Raises:
            CollectiveBroken: another rank was lost, or the agent ended the generation.
            BarrierTimeout: a rank did not arrive within ``timeout_s``. The message names it if it is known.
            ValueError, TypeError: the name or the value is invalid.
            DistroMLError: ``train_step`` made the call at a point where it is not allowed.
        """
        self._may_exchange("agree")
        value = operator.index(value)
        if not 1 <= len(name) <= MAX_BARRIER_NAME_CHARS:
            raise ValueError(
                f"a barrier's name has 1 to {MAX_BARRIER_NAME_CHARS} characters, not {len(name)}: {name[:32]!r}"
            )
        self._group.check()
        if self.world_size == 1:
            return value
        if self._meetings is None:
            raise RuntimeError("this process has no agent, and so no control plane to meet in")
        place = f"{name}#{self._met + 1}"
        try:
            with self._group.waiting():
                agreed = self._meetings.meet(place, timeout_s, value)
        except NotMet:
            self._group.check()
            raise
        self._met += 1
        return agreed

    def _gather_numbers(self, numbers: torch.Tensor) -> torch.Tensor:
        """Gather numbers in one exchange, without comparing calls, since the training loop uses this too."""
        self._may_exchange("all_gather")
        return self._group.all_gather(numbers)

    def _begin(self, call: str) -> None:
        if self._group.is_closed:
            raise DistroMLError(
                f"{call} was called on a dist or subgroup from before the ranks changed. Make subgroups anew each time "
                "that set_up is called."
            )
        self._may_exchange(call)

    def _may_exchange(self, call: str) -> None:
        """Reject exchanges that would be correct only as long as no rank fails."""
        if self.before_exchange is not None:
            if call.startswith(("send", "recv", "subgroup")):
                raise DistroMLError(
                    f"dist.{call} cannot be used here: under this strategy evaluate can use only collectives of all ranks, since "
                    "each call of the model needs the others. Use dist.all_gather or dist.broadcast."
                )
            self.before_exchange()
        if not self._in_step:
            return
        self.has_exchanged = True
        self.collective_calls[call] += 1
        if self.is_concluded:
            raise DistroMLError(
                f"dist.{call} cannot be used in train_step after dist.backward: parameters may have moved, and a rank "
                "that is lost now would leave states between two steps. Use it in set_up or evaluate; give means to "
                "dist.backward(loss, name=value), or return them from train_step."
            )
        if self.shards.most > 1:
            raise DistroMLError(
                f"dist.{call} cannot be used in train_step on ranks that have several logical shards: train_step runs "
                "once for each of them, and not equally often on all ranks.",
                needs_one_part=True,
            )
