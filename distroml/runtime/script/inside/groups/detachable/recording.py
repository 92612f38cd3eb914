"""The results of a rank's first collectives, which stand in for the other ranks in a rehearsal and in a discarded step."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Final

from torch import Tensor

from distroml.model.layout.obstacles import NotWarm, Obstacle
from distroml.runtime.script.inside.groups.detachable.calls import Call, Signature
from distroml.runtime.training import torch_compat

SMALL_BYTES: Final = 64 * 2**10
"""The size up to which a step's result is recorded. Sizes, flags and pickles fit; gradients and weights do not."""
MAX_SETUP_BYTES: Final = 32 * 2**20
MAX_STEP_BYTES: Final = 8 * 2**20
MAX_CALLS: Final = 50_000
"""The limit on the recorded calls of the setup, and on those of the steps."""


class NotRecorded(Exception):
    """The setup makes a call that the recorded one did not make. The argument describes it."""


@dataclasses.dataclass(slots=True)
class _Entry:
    signature: Signature
    result: list[Tensor] | None = None
    digests: list[bytes] | None = None
    """The digests of a result of the setup that is too large to record."""


class RecordedCalls:
    """A rank's results in the order of its calls. It is filled by ``expect``, and read by ``answer``."""

    def __init__(self) -> None:
        self._setup: list[_Entry] = []
        self._steps: dict[Signature, list[_Entry]] = {}
        self._count = self._size_bytes = self._step = 0
        self._unrecorded: dict[Signature, int] = {}
        """The last step in which each call with a large result was made, outside of backward passes."""
        self._next = 0
        """The index of the first call of the setup that has not been replayed."""
        self._used: dict[Signature, int] = {}
        self.is_setting_up = True
        self._loop_at: int | None = None
        self.obstacle: Obstacle | None = None
        """Why the setup could not be replayed."""

    @property
    def has_early_call(self) -> bool:
        """Whether a large result came only in the first steps. Some cache probably holds it, and no snapshot does."""
        return any(step < self._step - 1 for step in self._unrecorded.values())

    def expect_loop(self, *, is_expected: bool = True) -> None:
        """Note that the setup has ended here if ``begin_steps`` follows, or take that back."""
        self._loop_at = len(self._setup) if is_expected and self.is_setting_up else None

    def begin_steps(self) -> None:
        if (first := self._loop_at) is not None:
            for entry in self._setup[first:]:
                self._steps.setdefault(entry.signature, []).append(entry)
                if entry.digests is not None:
                    self._unrecorded[entry.signature] = 0
            self._setup, self._loop_at = self._setup[:first], None
        self.is_setting_up, self._count, self._size_bytes = False, 0, 0

    def end_step(self) -> None:
        self._step += 1

    def expect(self, call: Call, *, is_weights: bool) -> Callable[[], None] | None:
        """Note a call, and return a function that records its result once it has completed, if that is wanted.

        Args:
            is_weights: the call exchanges initial weights, which a snapshot replaces.
        """
        entry = _Entry(call.signature)
        # A sparse tensor has no ``nbytes``.
        size_bytes = sum(output.numel() * output.element_size() for output in call.outputs)
        self._count += 1
        if self.is_setting_up:
            if self._count > MAX_CALLS:
                self.obstacle = NotWarm.MANY_COLLECTIVES(count=f"{MAX_CALLS:,}")
                return None
            if self._size_bytes > 2 * MAX_SETUP_BYTES:
                self.obstacle = NotWarm.MANY_RESULTS(mib=MAX_SETUP_BYTES >> 19)
                return None
            self._setup.append(entry)
            fits = self._size_bytes + size_bytes <= MAX_SETUP_BYTES and not is_weights
            if size_bytes > SMALL_BYTES and not fits:
                return lambda: setattr(entry, "digests", call.digests())
        elif (
            size_bytes > SMALL_BYTES or self._count > MAX_CALLS or self._size_bytes > MAX_STEP_BYTES
        ):
            if torch_compat.current_backward_id() == -1:
                self._unrecorded[entry.signature] = self._step
            return None
        else:
            self._steps.setdefault(entry.signature, []).append(entry)
        self._size_bytes += size_bytes
        return lambda: setattr(entry, "result", call.result())

    def answer(self, call: Call) -> bool:
        """Write the recorded result or a stand-in to the outputs, and return whether they are known to be right.

        Raises:
            NotRecorded: the setup needs a result that the recorded one did not get.
        """
        entry = self._in_setup(call) if self.is_setting_up else self._in_steps(call.signature)
        call.fill(entry.result if entry else None)
        if call.needs_no_result or (entry is not None and entry.result is not None):
            return True
        return entry is not None and entry.digests is not None and entry.digests == call.digests()

    def rewind(self) -> None:
        """Prepare a complete recording for a replay from the script's first line."""
        self.is_setting_up, self._next, self._used = True, 0, {}

    def _in_setup(self, call: Call) -> _Entry | None:
        """Find the next equal call. A later setup may leave out some, as when it finds a cache filled."""
        signature = call.signature
        for index in range(self._next, len(self._setup)):
            if self._setup[index].signature == signature:
                self._next = index + 1
                return self._setup[index]
            if call.needs_no_result:  # it may be an extra one, and must not pass over the others
                return None
        if call.needs_no_result:
            return None
        raise NotRecorded(call.name)

    def _in_steps(self, signature: Signature) -> _Entry | None:
        """Find the equal calls in turn, and then the last one again."""
        entries, index = self._steps.get(signature, []), self._used.get(signature, 0)
        self._used[signature] = index + 1
        return entries[min(index, len(entries) - 1)] if entries else None
