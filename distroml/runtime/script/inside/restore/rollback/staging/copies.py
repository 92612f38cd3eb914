"""Orders the copies of a snapshot against the script's own work on its devices.

A tensor's digest is taken in the script's own stream at the snapshot, so it always names the right contents. The copy
of a **late** tensor may last until the next update. The script's stream waits for all other copies at once. A late
tensor is summed again after its copy, which shows whether the script has changed it meanwhile.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import torch
from torch import Tensor

from distroml.runtime.script.inside.restore.rollback.arenas.arena import Arena
from distroml.runtime.script.inside.restore.rollback.plans import Digest
from distroml.runtime.script.inside.restore.rollback.staging.digests import Digests
from distroml.runtime.script.inside.restore.rollback.staging.pinning import Pinning
from distroml.runtime.script.inside.restore.rollback.staging.streams import (
    Events,
    SideStreams,
    before_captures,
    has_streams,
    have_passed,
    is_capturing,
    queue_behind,
)
from distroml.runtime.script.inside.restore.rollback.staging.trial import Trial
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes

POLL_S: Final = 0.002
_CHECKED: Final = (torch.float32, torch.bfloat16, torch.float16, torch.float64)


class Copies:
    """One rank's copies from its tensors, known by their slots, into its arena.

    For each snapshot, the script's thread calls ``begin`` and ``start``, and then another thread calls ``wait``.
    """

    def __init__(self, arena: Arena) -> None:
        self._streams, self._pinning = SideStreams(), Pinning(arena)
        self.digests, self._checks, self._tried = (Digests(self._streams) for _ in range(3))
        self._counts, self._device_count = Digests(self._streams, is_quiet=True), 0
        self.stalled_s = 0.0
        """How long the previous snapshot held up the script's work on the device."""
        self._late: set[int] | None = None
        """The slots that only an update changes, or None before a trial has shown them."""
        self._trial: Trial | None = None
        self._checked: list[int] = []
        self._began: Events = {}
        self._done: Events = {}
        self._is_awaited = True
        self._stalls: list[tuple[Events, Events]] = []
        self._polling = threading.Lock()
        before_captures(self._finish)

    @property
    def uses_devices(self) -> bool:
        return bool(self._streams.by_device)

    def forget(self) -> None:
        """Forget what was learned about the slots, because they now stand for other tensors."""
        self._late = self._trial = None

    def begin(self, tensors: Sequence[Tensor], weights: Sequence[Tensor] = ()) -> None:
        """Start the digests of a snapshot's tensors, and the search for NaN and infinity in the trained ones."""
        self.stalled_s = sum(
            max(began[device].elapsed_time(ended[device]) for device in began) / 1000
            for began, ended in self._stalls
            if began and have_passed(began) and have_passed(ended)
        )
        self._stalls = []
        if self._trial is not None and (unchanged := self._trial.unchanged()) is not None:
            self._late, self._trial = unchanged, None
        self._streams.add(tensors)
        self._streams.before_reading(tensors)
        self._began = self._streams.mark()
        counts = _count_not_finite(weights)
        self._counts.start(counts)  # first, so that they have arrived when the digests have
        self._device_count = len(counts)
        self.digests.start(tensors)

    def not_finite(self) -> int:
        """Return the number of weights with NaN or infinity, once the digests are ready."""
        return sum(self._counts.contents(index).cast("q")[0] for index in range(self._device_count))

    def try_out(self, tensors: Sequence[Tensor], digests: Sequence[Digest]) -> None:
        """Learn at the next update which of these slots may be late, unless that is known."""
        if self._late is None and self._trial is None:
            candidates = {
                slot: tensor
                for slot, tensor in enumerate(tensors)
                if has_streams(tensor) and tensor.is_contiguous()
            }
            self._trial = Trial(candidates, digests, self._tried)

    def start(
        self, tensors: Sequence[Tensor], extents: Mapping[int, Tensor], *, may_be_late: bool
    ) -> None:
        """Copy the tensors of some slots into their ``extents``: those on the host now, and the others in a while."""
        pinned_end = self._pinning.end
        pinned = {
            slot
            for slot, extent in extents.items()
            if has_streams(tensors[slot]) and self._pinning.covers(extent, tensors[slot].device)
        }
        late = pinned.intersection(self._late or ()) if may_be_late else set()
        self._checked = sorted(late)

        def copy(slot: int) -> None:
            extents[slot].copy_(flat_bytes(tensors[slot].detach()), non_blocking=slot in pinned)

        with self._streams.current():
            for slot in extents.keys() - late:
                copy(slot)
            early = self._streams.mark()
        queue_behind(early)
        if self._pinning.end == pinned_end:  # pinning takes long, and does not recur
            self._stalls.append((self._began, self._streams.mark()))
        with self._streams.current():
            for slot in self._checked:
                copy(slot)
                tensors[slot].record_stream(self._streams.by_device[tensors[slot].device])
            try:
                self._checks.start([tensors[slot] for slot in self._checked])
            except torch.OutOfMemoryError:
                self._checked = []
                self._checks.start([])
            self._done, self._is_awaited = self._streams.mark(), not late
        if not self._checked:
            self.join()

    def wait(self, check: Callable[[], None]) -> None:
        """Wait until the copies and the digests have arrived, and call ``check`` meanwhile."""
        while True:
            with self._polling:
                for device in self._done:
                    torch.accelerator.set_device_index(device.index)  # or this thread opens GPU 0
                if have_passed(self._done):
                    return
            check()
            time.sleep(POLL_S)

    def torn(self, digests: Sequence[Digest]) -> set[int]:
        """Return the slots that changed before their copy had ended. After one such slot, none is late again."""
        found = zip(self._checked, self._checks.result(), strict=True)
        torn = {slot for slot, digest in found if digest != digests[slot]}
        if torn:
            self._late = set()
        return torn

    def before_update(self) -> None:
        """Make the script's streams wait for the late copies, and go on with a trial."""
        if any(map(is_capturing, self._streams.by_device)):
            self._late, self._trial = set(), None  # the graph's replays will call no hook
            return
        self.join()
        if self._trial is not None:
            try:
                self._trial.compare()
            except torch.OutOfMemoryError:
                self._late, self._trial = set(), None

    def join(self) -> None:
        """Make the script's streams wait for the late copies, unless they already do."""
        if not self._is_awaited:
            self._is_awaited, began = True, self._streams.mark()
            queue_behind(self._done)
            self._stalls.append((began, self._streams.mark()))

    def release(self) -> None:
        """Wait for the copies, and unpin the arena."""
        self._finish()
        self._pinning.release()

    def _finish(self) -> None:
        with self._polling:
            for event in self._done.values():
                event.synchronize()
            self._done, self._is_awaited = {}, True


def _count_not_finite(weights: Sequence[Tensor]) -> list[Tensor]:
    """Return for each device how many of its ``weights`` have a sum that is not finite, without waiting for it."""
    sums: dict[torch.device, list[Tensor]] = {}
    for weight in weights:
        if weight.dtype in _CHECKED:
            wide = torch.float32 if weight.dtype == torch.float16 else None
            sums.setdefault(weight.device, []).append(weight.detach().sum(dtype=wide))
    return [torch.stack(found).isfinite().logical_not().sum() for found in sums.values()]
