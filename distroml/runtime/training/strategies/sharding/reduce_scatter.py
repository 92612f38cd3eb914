"""Sums the gradients of all logical shards, in shard order, on the rank that owns each piece of the state.

Gradients are sent in buckets as soon as the backward pass has produced them, and then freed. So a rank with one
micro-batch per step never holds the gradients of the whole model, except in a first backward pass that must count their
arrivals. Under ``reduction: fast`` that holds for any number of micro-batches, since each one is sent; see
``packed.fast_sums``.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

import torch
from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction
from torch.utils.hooks import RemovableHandle

from distroml.errors import DistroMLError
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.communication.stopwatch import paused
from distroml.runtime.training.gradients.probe import GradientProbe
from distroml.runtime.training.gradients.reduction_thread import ReductionThread
from distroml.runtime.training.gradients.sync import checked_gradient, extra_gradient_error
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.runtime.training.strategies.sharding.calls import nodes_behind
from distroml.runtime.training.strategies.sharding.packed.fast_sums import FastSums, PackedSum
from distroml.runtime.training.strategies.sharding.side_stream import NO_WORK, Ticket
from distroml.runtime.training.strategies.sharding.sums import Key, Sums
from distroml.runtime.training.strategies.sharding.transport import Delivery, Read, Shipment

BUCKET_BYTES = 8 * 1024 * 1024
"""The size of a bucket of gradients. On the CPU, one bucket is in flight while the next one fills."""
GPU_BUCKETS_IN_FLIGHT = 4
"""The number of buckets, besides the latest, that may be in flight on a GPU before the backward pass waits."""


class Summed(Protocol):
    """A callback that runs once the gradients are summed; see ``ShardedStrategy.gradients_summed``."""

    def __call__(self, used: frozenset[str], *, on_buddies: bool) -> None: ...


@dataclass
class Bucket:
    """Parameters whose gradients are sent together."""

    names: list[str] = field(default_factory=list)
    size_bytes: int = 0
    shipment: Shipment | None = None
    copies: Shipment | None = None
    """The planned transfer of the sums from their owners to the redundant holders."""
    fast_sums: list[PackedSum] = field(default_factory=list)


@dataclass
class _Pass:
    """A backward pass in progress; see ``GradientSync.backward``."""

    shard: int
    silent: bool
    sends: bool
    arrived: Counter[str] = field(default_factory=Counter)
    sent: int = 0
    """The number of buckets that are on their way."""


class ReduceScatter:
    """A ``GradientExchange`` that sums each gradient on the owners of its shards, and sets no ``grad`` on the model.

    Args:
        summed: called once the owners have their sums, with the names of the parameters that had a gradient.
        advice: the hint appended to errors about models that need full gradients.
        bucket_bytes: the size at which a bucket is full, if that is more than ``BUCKET_BYTES``.
    """

    def __init__(
        self,
        trained: TrainedParameters,
        shards: LogicalShards,
        sums: Sums,
        summed: Summed,
        advice: str,
        probe: GradientProbe,
        *,
        bucket_bytes: int = 0,
    ) -> None:
        self._trained, self._shards, self._sums = trained, shards, sums
        self._summed, self._advice, self._probe = summed, advice, probe
        self.waited_s, self.in_step = 0.0, False
        self.carries_notes = not sums.transport.on_gpu
        """Whether each shard's loss and flags are sent with the gradients. On a GPU that would force a wait before
        backward.
        """
        self._thread = ReductionThread(lambda: None)
        """The thread that sums buckets on the CPU. A GPU uses the side stream instead."""
        self._in_flight: deque[tuple[Callable[[], None], int]] = deque()
        """The wait function and the size in bytes of each bucket that is being summed."""
        self._room_bytes = GPU_BUCKETS_IN_FLIGHT * BUCKET_BYTES
        self._bucket_bytes = max(BUCKET_BYTES, bucket_bytes)
        self._fast = sums if isinstance(sums, FastSums) else None
        self._passes_sent = 0
        self._sent_names: dict[str, int] = {}
        """``_bucket_of`` as it was in the step's first pass."""
        self._followed: object = None
        self._hooks: list[RemovableHandle] = []
        self._buckets: list[Bucket] = []
        self._bucket_of: dict[str, int] = {}
        self._usual: Counter[str] | None = None
        """How often each gradient came in the first pass: more than once under reentrant checkpointing."""
        self._gradients: dict[str, dict[int, Tensor]] = {}
        """The gradients that have not been sent yet, by parameter and logical shard."""
        self._used: set[str] = set()
        self._pass: _Pass | None = None

    def follow_the_model(self) -> None:
        if self._followed is self._trained.names:
            return
        self._unhook()
        self._sums.pieces.follow_parameters()
        self._followed, self._usual = self._trained.names, None
        self._buckets, self._bucket_of = [Bucket()], {}
        for parameter, called in self._in_order():
            name = self._sums.pieces.names.get(parameter)
            if name is None:
                raise DistroMLError(
                    f"The trained parameter '{called}' is not in the state_dict of the model that build_model made, so its "
                    f"gradient cannot be sharded. {self._advice}"
                )
            if self._ends_before(self._buckets[-1], name):
                self._buckets.append(Bucket())
            self._buckets[-1].names.append(name)
            self._buckets[-1].size_bytes += self._sums.pieces.forms[name].nbytes
            self._bucket_of[name] = len(self._buckets) - 1
            hook = partial(self._on_gradient, name)
            self._hooks.append(parameter.register_post_accumulate_grad_hook(hook))

    def _ends_before(self, bucket: Bucket, name: str) -> bool:
        """Return whether the parameter ``name`` must start a new bucket."""
        return bucket.size_bytes >= self._bucket_bytes

    def _in_order(self) -> Iterable[tuple[nn.Parameter, str]]:
        """Return the trainable parameters in roughly the order in which the backward pass reaches them."""
        return reversed(self._trained.names.items())

    def close(self) -> None:
        self._thread.end()
        self._unhook()
        self._gradients = {}
        self._in_flight.clear()

    def _unhook(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    # --- a backward pass ---------------------------------------------------------------------------------------

    def backward(
        self,
        loss: Tensor | None,
        place: int,
        *,
        silent: bool,
        adding: bool,
        last: bool,
        notes: Tensor | None = None,
    ) -> Tensor | None:
        if place == 0 and not adding:
            self._gradients, self._used = {}, set()
            self._passes_sent, self._sent_names = 0, self._bucket_of
            self._probe.begin()
        if self._fast and self._sent_names != self._bucket_of:
            raise DistroMLError(
                "train_step froze or unfroze parameters between the micro-batches of one step, which distributed.reduction: "
                "fast cannot add up. Do that in the first micro-batch, or use reduction: deterministic."
            )
        current = self._pass = _Pass(
            self._shards.mine[place], silent, sends=last or bool(self._fast)
        )
        try:
            if loss is not None:
                if self._usual is None and not _may_accumulate_twice(loss):
                    self._usual = Counter()
                loss.backward()
                self._usual = self._usual or current.arrived
            if last:
                return self._finish(current, notes)
            if current.sends:
                self._send_rest(current)
            return None
        except RuntimeError:
            self._sums.transport.group.check()  # autograd may have wrapped what its hook raised
            raise
        finally:
            self._pass = None
            self._thread.drain()

    def _on_gradient(self, name: str, parameter: nn.Parameter) -> None:
        current = self._pass
        if current is None and not self.in_step:
            return  # a backward pass outside training, such as in an evaluation
        gradient = checked_gradient(parameter, expected=current is not None)
        if gradient is None:
            return
        assert current is not None
        if gradient.layout != torch.strided:
            raise DistroMLError(
                f"The gradient of '{name}' is sparse, so it cannot be sharded. {self._advice}"
            )
        if self._bucket_of[name] < current.sent:
            raise extra_gradient_error(name)
        parameter.grad = None
        current.arrived[name] += 1
        if not current.silent:
            self._used.add(name)
            earlier = self._gradients.setdefault(name, {}).setdefault(current.shard, gradient)
            if earlier is not gradient:
                dtype = self._sums.pieces.forms[name].dtype  # which may be wider than param_dtype
                self._gradients[name][current.shard] = earlier.to(dtype).add_(gradient)
        # The last bucket has no computation left to overlap with.
        while (
            current.sends and current.sent < len(self._buckets) - 1 and self._next_is_full(current)
        ):
            self._start(self._buckets[current.sent])
            current.sent += 1

    def _next_is_full(self, current: _Pass) -> bool:
        usual, names = self._usual, reversed(self._buckets[current.sent].names)
        return usual is not None and all(
            current.arrived[name] >= (usual[name] or 1) for name in names
        )

    # --- the exchange ------------------------------------------------------------------------------------------

    def _start(self, bucket: Bucket) -> None:
        if self._sums.transport.on_gpu:
            self._reduce(bucket)
        else:
            self._wait_for_thread()
            self._thread.submit(partial(self._reduce, bucket))

    def _wait_for_thread(self) -> None:
        began_s = time.monotonic()
        with paused():
            self._thread.drain()
        self.waited_s += time.monotonic() - began_s
        if self._thread.failure is not None:
            raise self._thread.failure

    def _send_rest(self, current: _Pass) -> None:
        """Send the remaining buckets of a pass that is not the step's last."""
        for bucket in self._buckets[current.sent :]:
            self._start(bucket)
        self._wait_for_thread()
        current.sent = 0
        self._passes_sent += 1

    def _finish(self, current: _Pass, notes: Tensor | None) -> Tensor | None:
        """Send the remaining buckets and wait for all sums. If ``notes`` are passed, gather and return those of all
        shards.
        """
        while self._fast and self._passes_sent < self._fast.passes - 1:
            self._send_rest(current)  # other ranks may have more micro-batches
        self._wait_for_thread()
        self._flush(self._buckets[current.sent :])
        began_s = time.monotonic()
        names = list(self._bucket_of)
        # On a GPU, the ranks exchange this flag later, after they have waited for the device.
        is_poisoned = not self._sums.transport.on_gpu and bool(self._probe.poison())
        here = torch.tensor(
            [is_poisoned, *(name in self._used for name in names)], dtype=torch.uint8
        )
        own = here[:0] if notes is None else notes.view(-1)
        gathered = self._sums.transport.all_gather(torch.cat([own, here]))
        rows, flags = gathered.split([len(own), len(here)], dim=1)
        is_poisoned, *used = flags.any(dim=0).tolist()
        self._probe.all_are_finite = not is_poisoned
        anywhere = zip(names, used, strict=True)
        with_gradients = frozenset(name for name, is_used in anywhere if is_used)
        self._summed(with_gradients, on_buddies=bool(self._fast) or self._reaches_buddies)
        self.waited_s += time.monotonic() - began_s
        return None if notes is None else rows.reshape(-1, notes.shape[1])[self._shards.padded_rows]

    def _flush(self, buckets: Iterable[Bucket]) -> None:
        """Send these last buckets of a pass, and wait for all sums."""
        began_s = time.monotonic()
        for bucket in buckets:
            self._reduce(bucket)
        self._make_room(0)
        self.waited_s += time.monotonic() - began_s

    def _reduce(self, bucket: Bucket) -> None:
        sums = self._sums
        gradients = {name: self._gradients.pop(name, {}) for name in bucket.names}
        for place, shard in enumerate(self._shards.mine):
            self._probe.add(
                place, (by_shard[shard] for by_shard in gradients.values() if shard in by_shard)
            )

        def read(key: Key, shard: int) -> Tensor | None:
            piece, name = key
            gradient = gradients[name].get(shard)
            return None if gradient is None else gradient[sums.pieces.cut[name][piece].index]

        ship = partial(self._ship, bucket, read)
        if self._fast:
            of_pass = {name: term for name, terms in gradients.items() for term in terms.values()}
            ship = partial(self._ship_fast, bucket, of_pass, self._passes_sent)
        self._make_room(self._room_bytes)
        self._in_flight.append((self._launch(ship), bucket.size_bytes))

    def _make_room(self, most_bytes: int) -> None:
        """Wait for the oldest buckets, freeing their gradients, until none or less than ``most_bytes`` are in flight."""
        in_flight = self._in_flight
        while in_flight and sum(size_bytes for _, size_bytes in in_flight) >= most_bytes:
            join, _ = in_flight.popleft()
            join()

    def _launch(self, ship: Callable[[], Ticket]) -> Callable[[], None]:
        """Start summing a bucket, and return a function that waits for it."""
        return partial(self._sums.transport.side.join, ship())

    def _ship_fast(self, bucket: Bucket, gradients: dict[str, Tensor], number: int) -> Ticket:
        assert self._fast is not None
        bucket.fast_sums = bucket.fast_sums or self._fast.plan(bucket.names)
        with self._sums.counted(bucket.names):
            tickets = [total.start(gradients, number) for total in bucket.fast_sums]
        return max(tickets, default=NO_WORK)

    @property
    def _reaches_buddies(self) -> bool:
        """Whether each bucket's sums are forwarded to the redundant holders immediately, overlapping the backward pass."""
        return self._sums.transport.uses_sockets

    def _ship(self, bucket: Bucket, read: Read) -> Ticket:
        bucket.shipment = bucket.shipment or self._plan(bucket)
        with self._sums.counted(bucket.names):
            ticket = bucket.shipment.start(read, self._sums.target)
        if self._reaches_buddies:
            bucket.copies = bucket.copies or self._sums.plan_copies(frozenset(bucket.names))
            with self._sums.counted(bucket.names):
                ticket = bucket.copies.start(self._sums.read, self._sums.target)
        return ticket

    def _plan(self, bucket: Bucket) -> Shipment:
        sums, holders = self._sums, self._sums.layout.holders
        sources = tuple(map(self._shards.owner_of, range(self._shards.count)))
        return sums.transport.plan(
            Delivery(
                (piece, name), region.sizes, sums.wire_dtype(name), sources, holders[piece][:1]
            )
            for name in bucket.names
            for piece, region in sums.pieces.cut[name].items()
        )


def _may_accumulate_twice(loss: Tensor) -> bool:
    """Return whether a gradient may arrive twice, because a Python autograd function may run its own backward pass."""
    return any(isinstance(node, BackwardCFunction) for node in nodes_behind(loss))
