"""The process group of DDP's reducer, which decides how gradients travel and where their sums are kept for a recovery."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property, partial
from typing import Any

import torch
import torch.distributed as c10d
from torch import Tensor
from torch.autograd.graph import get_gradient_edge
from torch.futures import Future

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.injected.hooks.features import STEERS
from distroml.runtime.script.inside.injected.hooks.table import IN_PLACE
from distroml.runtime.script.inside.restore.replay.channel import Work
from distroml.runtime.script.inside.restore.replay.collectives.journal import OPENING
from distroml.runtime.script.inside.restore.replay.collectives.operation import (
    Kind,
    Operation,
    tensor_of,
)
from distroml.runtime.script.inside.restore.replay.hooks.group import (
    Prepared,
    WaitingGroup,
    covered,
    fill,
    on_host,
)
from distroml.runtime.script.inside.restore.replay.hooks.placement import (
    choose_gpu,
    why_through_host,
)
from distroml.runtime.script.inside.restore.replay.session import session
from distroml.runtime.script.inside.state.capture.digests import checksum_of
from distroml.runtime.training.communication.device import CPU, has_room

MAX_COPIED_BYTES = 32 * 2**20
"""The gradient size up to which sums are copied for the journal.

Larger sums stay in DDP's buckets, which costs one small collective per backward pass.
"""
MIN_CHECKED_ELEMENTS = 64
"""The minimum size of a gradient that can verify a replay.

A smaller one may be identical for any batch, like that of a head's bias under an L1 or hinge loss.
"""
ROOM_FOR_COPIES = 5
"""The free GPU memory, in multiples of the gradient size, needed to store copies of the sums there.

Adam may still have to allocate three times that size.
"""


class GradientGroup(WaitingGroup):
    """The process group for the DDP reducer of ``parameters``. It shares the channel and the plain group of ``group``."""

    def __init__(self, group: WaitingGroup, parameters: Sequence[Tensor]) -> None:
        super().__init__(group.channel, group.plain, group.names)
        self._parent = group
        self._size_bytes = sum(parameter.nbytes for parameter in parameters)
        devices = {parameter.device for parameter in parameters}
        self._device = CPU
        """The device on which gradients are summed."""
        if devices != {CPU} and self.size() > 1:
            if reason := why_through_host(group, devices):
                self._tell(f"gradients pass through host memory, since {reason}")
                assert session.member is not None
                session.member.holdings.gpu.why_unused = reason
            else:
                self._device = devices.pop()
                choose_gpu(group, self._device)
        self._fits_buckets = all(parameter.device == self._device for parameter in parameters)
        self._expects_backward = self._keeps_in_buckets = False
        self._buckets: set[int] = set()
        """The addresses of the buckets that may hold a journaled sum."""

    def getBackendName(self) -> str:  # noqa: N802
        # With the name of a torch backend, DDP's logger would try to look that backend up.
        return "distroml"

    def _of_torch(self, name: str) -> Any:
        return getattr(self._parent.plain, name)  # a warm recovery replaces it

    def keep_sums_in_buckets(self, parameters: Sequence[Tensor]) -> None:
        """Journal large gradient sums directly in DDP's buckets, to save the memory for copies.

        The reducer must already exist, and nothing else may write to its buckets.
        """
        if torch.is_inference_mode_enabled() or any(map(torch.is_inference, parameters)):
            return  # autograd has no nodes to hook
        if self._fits_buckets and self._size_bytes > MAX_COPIED_BYTES:
            for parameter in parameters:
                hook = partial(self._before_gradient, parameter)
                IN_PLACE.note("gradient-hooks", STEERS)
                get_gradient_edge(parameter).node.register_prehook(hook)

    def expect_backward(self) -> None:
        """Note that the reducer will write to its buckets as soon as a gradient comes."""
        self._expects_backward = True

    def _before_gradient(self, parameter: Tensor, gradients: Sequence[Tensor | None]) -> None:
        """Free DDP's buckets for a new backward pass, when its first gradient arrives.

        The buckets hold the previous sums, which a replay needs until it can be verified within the current step. The
        ranks therefore first exchange a checksum of this gradient. Sums that are still needed are then copied out.
        """
        if not self._expects_backward:
            return
        self._expects_backward = False
        loop = session.loop
        if loop is None or loop.boundary == OPENING or self.channel.has_fallen_back:
            return
        checksum = first_checksum(gradients[0], parameter.grad)
        operation = Operation(
            Kind.FIRST_GRADIENT, checksum, is_repeatable=_is_repeatable(self._device)
        )
        self.channel.submit(operation, lambda result: None, lambda: None, waits=True)
        with loop.member.steady() as holdings:
            holdings.journal.vacate(self._buckets, lambda: self._device_of_copies)
        self._keeps_in_buckets = True

    def broadcast(self, tensors: list[Tensor], opts: Any) -> c10d.Work:
        """Skip the reducer's broadcast of the bucket order, which is already identical on all ranks.

        A single rank may copy a DDP object, so the others might not take part.
        """
        future = Future[Any]()
        future.set_result(tensors)
        return Work(future, lambda until: None)

    @covered
    def allreduce(self, tensors: list[Tensor], opts: Any) -> Prepared:
        (bucket,) = tensors
        if not bucket.is_floating_point():  # which parameters were used
            return self._reduction(tensors, opts, takes=True)
        session.is_between_steps = False
        sent = on_host(tensors) if self._device == CPU else bucket.detach().view(-1)
        operation = Operation(Kind.GRADIENTS, sent, None, "SUM", _is_repeatable(bucket.device))
        if self._keeps_in_buckets:
            self._buckets.add(sent.data_ptr())
        else:
            operation.kept_on = self._device_of_copies

        def deliver(result: Tensor) -> Sequence[Tensor]:
            if result.data_ptr() == bucket.data_ptr():
                return tensors
            if bucket.is_cpu:  # the reducer accepts a result outside its bucket
                return [result.view(bucket.dtype).view(bucket.shape)]
            return fill(tensors, result)

        return operation, deliver

    @cached_property
    def _device_of_copies(self) -> torch.device:
        if has_room(self._device, ROOM_FOR_COPIES * self._size_bytes):
            return self._device
        self._tell(
            "the sums of gradients are copied to host memory, since the GPU has little room. They need no copy with "
            "gradient_as_bucket_view=False and one synchronized backward pass in each step"
        )
        return CPU

    def _tell(self, cost: str) -> None:
        if self.rank() == 0 and not session.has_recovered:
            say(f"distroml: recovery in place slows steps down: {cost}")


def _is_repeatable(device: torch.device) -> bool:
    return device == CPU or torch.are_deterministic_algorithms_enabled()


def first_checksum(gradient: Tensor | None, accumulated: Tensor | None) -> Tensor:
    """Return a checksum of a gradient and its accumulated value, for verifying a replayed step.

    The result is empty if the gradient is missing, sparse, all zero, or too small to tell batches apart.
    """
    terms = [term for term in (gradient, accumulated) if term is not None]
    if gradient is None or any(term.layout != torch.strided for term in terms):
        return tensor_of(b"")
    if gradient.numel() < MIN_CHECKED_ELEMENTS or not gradient.any():
        return tensor_of(b"")
    checksum = checksum_of(term.resolve_conj().resolve_neg() for term in terms)
    return tensor_of(str(checksum).encode())
