"""Orders the copies of a snapshot against the script's own work on its devices.

A tensor's digest is taken in the script's own stream at the snapshot, so it always names the right contents. The copy
of a **late** tensor may last until the next update. The script's stream waits for all other copies at once. A late
copy is summed too, which shows whether the script has changed its tensor meanwhile.

A tensor on the host is copied at once. Its digest may be **deferred**, and is then taken from the copy.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor

from distroml.runtime.script.inside.injected.hooks.table import MEMORY
from distroml.runtime.script.inside.restore.rollback.plans import Digest
from distroml.runtime.script.inside.restore.rollback.staging.digests import Digests
from distroml.runtime.script.inside.restore.rollback.staging.late import LateCopies
from distroml.runtime.script.inside.restore.rollback.staging.pinning import Pinning
from distroml.runtime.script.inside.restore.rollback.staging.preparation import Preparation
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
from distroml.runtime.training import torch_compat
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes, is_storable

POLL_S: Final = 0.002
FEEDING_S: Final = 0.0005
"""The pause between two looks at the late copies. A batch takes about a millisecond."""
_CHECKED: Final = (torch.float32, torch.bfloat16, torch.float16, torch.float64)


class Copies:
    """One rank's copies from its tensors, known by their slots, into its arena.

    For each snapshot, the script's thread calls ``begin`` and ``start``, and then another thread calls ``wait``.
    """

    def __init__(self, pinning: Pinning) -> None:
        self._streams, self._pinning = SideStreams(), pinning
        self.preparation = Preparation(pinning)
        self.digests, self._checks, self._tried = (Digests(self._streams) for _ in range(3))
        self._counts, self._device_count = Digests(self._streams, is_quiet=True), 0
        self.stalled_s = 0.0
        """How long the previous snapshot held up the script's work on the device."""
        self.summing_s = 0.0
        """The CPU time of the previous snapshot's deferred digests, which the script may have lacked."""
        self.deferred: dict[int, torch.dtype | None] = {}
        """The slots whose digests have not been started, each with its dtype if it is a weight."""
        self._unsummed: dict[int, Tensor] = {}
        """The copies of those."""
        self._summed_s, self._deferred_not_finite = 0.0, 0
        self._late: set[int] | None = None
        """The slots that only an update changes, or None before a trial has shown them."""
        self._trial: Trial | None = None
        self._checked: list[int] = []
        self._began: Events = {}
        self._done: Events = {}
        self._queueing: LateCopies | None = None
        """The late copies, until the script's streams wait for them."""
        self._unhook: Callable[[], None] = lambda: None
        self._stalls: list[tuple[Events, Events]] = []
        self._polling = threading.Lock()
        before_captures(self.finish)

    @property
    def uses_devices(self) -> bool:
        return bool(self._streams.by_device)

    def forget(self) -> None:
        """Forget what was learned about the slots, because they now stand for other tensors."""
        self._late = self._trial = None

    def begin(
        self, tensors: Sequence[Tensor], weights: Sequence[Tensor] = (), defer: Collection[int] = ()
    ) -> None:
        """Start the digests of a snapshot's tensors, and the search for NaN and infinity in the ``weights`` among them.

        Args:
            defer: slots on the host whose digests are left to ``wait`` if ``start`` copies them, and else to ``catch_up``.
        """
        self._flush()
        self.summing_s, self._summed_s = self._summed_s, 0.0
        self.deferred, self._deferred_not_finite = {}, 0
        self.preparation.may_call_devices = True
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
        self.digests.lay_out(tensors)
        checked, sums = {*map(id, weights)}, defaultdict[torch.device, list[Tensor]](list)
        for slot, tensor in enumerate(tensors):
            is_checked = id(tensor) in checked and tensor.dtype in _CHECKED
            if slot in defer and is_storable(tensor):
                self.deferred[slot] = tensor.dtype if is_checked else None
                continue
            self.digests.add(slot, tensor)
            if is_checked:  # while it is in the cache
                sums[tensor.device].append(_total(tensor))
        counts = [torch.stack(found).isfinite().logical_not().sum() for found in sums.values()]
        self._counts.start(counts)  # first, so that they have arrived when the digests have
        self._device_count = len(counts)
        self.digests.fetch()

    def catch_up(self, tensors: Sequence[Tensor]) -> None:
        """Compute the deferred digests now, from the script's own tensors."""
        for slot in self.deferred:
            self._sum_deferred(slot, flat_bytes(tensors[slot].detach()))
        self.deferred = {}

    def not_finite(self) -> int:
        """Return the number of weights with NaN or infinity, once the digests are ready."""
        counts = (self._counts.contents(index).cast("q")[0] for index in range(self._device_count))
        return sum(counts) + self._deferred_not_finite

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
        pinning, pinned_bytes = self._pinning, self._pinning.size
        self._unsummed = {slot: extents[slot] for slot in self.deferred}
        on_device = [slot for slot in extents if has_streams(tensors[slot])]
        if not all(pinning.covers(extents[slot]) for slot in on_device):
            pinning.extend(pinning.arena.own_bytes, tensors[on_device[0]].device)
        pinned = {slot for slot in on_device if pinning.covers(extents[slot])}
        late = pinned.intersection(self._late or ()) if may_be_late else set()
        self._checked = sorted(slot for slot in late if tensors[slot].is_contiguous())
        pairs = {slot: (tensors[slot], extents[slot]) for slot in self._checked}
        queueing = None
        with self._streams.current():
            try:
                if pairs:
                    queueing = LateCopies(pairs, pinning.parts, self._streams, self._checks)
            except torch.OutOfMemoryError:
                self._checked = []
            early = extents.keys() - self._checked
            for slot in early:
                extent, data = extents[slot], flat_bytes(tensors[slot].detach())
                if not pinning.size:
                    extent.copy_(data)
                    continue
                for part in pinning.parts(extent):
                    extent[part].copy_(data[part], non_blocking=slot in pinned)
            self._done = self._streams.mark()
        if early:
            queue_behind(self._done)
        if pinning.size == pinned_bytes:  # pinning takes long, and does not recur
            self._stalls.append((self._began, self._streams.mark()))
        if queueing is not None:
            self._queueing = queueing
            self._unhook = self._hook_resizes(queueing)

    def wait(self, check: Callable[[], None]) -> None:
        """Queue the late copies, and wait until all copies and digests have arrived. Call ``check`` meanwhile."""
        began_s = time.thread_time()
        with torch.inference_mode():  # the sums may have been laid out in that mode
            while self._unsummed:
                self._sum_deferred(*self._unsummed.popitem())
                self._summed_s = time.thread_time() - began_s
        while True:
            with self._polling:
                for device in self._done:
                    torch.accelerator.set_device_index(device.index)  # or this thread opens GPU 0
                if (queueing := self._queueing) is not None:
                    queueing.advance()
                done = self._done if queueing is None else queueing.done
                if done is not None and have_passed(done):
                    return
            check()
            time.sleep(FEEDING_S if done is None else POLL_S)

    def torn(self, digests: Sequence[Digest]) -> set[int]:
        """Return the slots that changed before their copy had ended. After one such slot, none is late again."""
        found = zip(self._checked, self._checks.result() if self._checked else (), strict=True)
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
        if self._queueing is not None:
            began = self._streams.mark()
            self._flush()
            queue_behind(self._done)
            self._stalls.append((began, self._streams.mark()))

    def finish(self) -> None:
        """Wait for the copies, and make no more calls of the devices from other threads."""
        self.preparation.may_call_devices = False
        self.preparation.stop()
        self._flush()
        with self._polling:
            for event in self._done.values():
                event.synchronize()
            self._done = {}

    def _sum_deferred(self, slot: int, data: Tensor) -> None:
        self.digests.add(slot, data)
        if (dtype := self.deferred[slot]) is not None:
            self._deferred_not_finite += not _total(data.view(dtype)).isfinite()

    def _flush(self) -> None:
        """Queue the remaining late copies on this thread."""
        with self._polling:
            self._unhook()
            if self._queueing is not None:
                self._done, self._queueing = self._queueing.flush(), None

    def _hook_resizes(self, queueing: LateCopies) -> Callable[[], None]:
        """Have the copies queued before the script takes a tensor's memory away, as offloading does."""
        resize = torch.UntypedStorage.resize_

        def resize_(storage: torch.UntypedStorage, *arguments: Any) -> Any:
            if queueing.reads(storage):
                with self._polling:
                    queueing.flush()
            return resize(storage, *arguments)

        torch_compat.hide_from_dynamo(resize_)
        return MEMORY.replace(torch.UntypedStorage, "resize_", resize_)


def _total(weight: Tensor) -> Tensor:
    """Return a sum that is finite unless the weight has NaN or infinity."""
    return weight.detach().sum(dtype=torch.float32 if weight.dtype == torch.float16 else None)
