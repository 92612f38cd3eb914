"""The results of a rank's first collectives, which stand in for the other ranks in a rehearsal and in a discarded step."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Final

from torch import Tensor

from distroml.runtime.script.inside.warm.groups.calls import Call, Signature

SMALL_BYTES: Final = 64 * 2**10
"""The size up to which a step's result is recorded. Sizes, flags and pickles fit; gradients and weights do not."""
MAX_SETUP_BYTES: Final = 32 * 2**20
MAX_STEP_BYTES: Final = 8 * 2**20
MAX_CALLS: Final = 50_000
"""The limit on the recorded calls of the setup, and on those of the steps."""

Result = list[Tensor] | None


class NotRecorded(Exception):
    """The setup makes a call that the recorded one did not make. The argument describes it."""


@dataclasses.dataclass(slots=True)
class _Entry:
    signature: Signature
    result: Result = None


class Recording:
    """A rank's results in the order of its calls. It is filled by ``expect``, and read by ``stand_in``."""

    def __init__(self) -> None:
        self._setup: list[_Entry] = []
        self._steps: dict[Signature, list[_Entry]] = {}
        self._count = self._size_bytes = 0
        self._next = 0
        """The index of the first call of the setup that has not been replayed."""
        self._used: dict[Signature, int] = {}
        self.is_setting_up = True
        self.obstacle = ""
        """Why the setup could not be replayed."""

    def begin_steps(self) -> None:
        self.is_setting_up, self._count, self._size_bytes = False, 0, 0

    def expect(self, call: Call, *, is_weights: bool) -> Callable[[], None] | None:
        """Note a call, and return a function that records its result once it has completed, if that is wanted.

        Args:
            is_weights: the call exchanges initial weights, which a snapshot replaces.
        """
        outputs, entry = call.outputs, _Entry(call.signature)
        size_bytes = sum(output.numel() * output.element_size() for output in outputs)
        self._count += 1
        if self.is_setting_up:
            if self._count > MAX_CALLS:
                self.obstacle = f"its setup makes more than {MAX_CALLS:,} collectives"
                return None
            self._setup.append(entry)
            if size_bytes > SMALL_BYTES:
                fits = self._size_bytes + size_bytes <= MAX_SETUP_BYTES
                if not (fits or is_weights or all(map(Tensor.is_floating_point, outputs))):
                    self.obstacle = f"its setup exchanges more than {MAX_SETUP_BYTES >> 20} MiB, besides its weights"
                if is_weights or not fits:
                    return None
        else:
            is_full = self._count > MAX_CALLS or self._size_bytes > MAX_STEP_BYTES
            if size_bytes > SMALL_BYTES or is_full:
                return None
            self._steps.setdefault(entry.signature, []).append(entry)
        self._size_bytes += size_bytes
        return lambda: setattr(entry, "result", call.result())

    def stand_in(self, call: Call) -> Result:
        """Return the recorded result for a call, or None if there is none.

        A later setup may leave out calls, as when it finds a cache filled. The steps get the results of equal calls in
        turn, and then the last one again.

        Raises:
            NotRecorded: the setup needs a result that the recorded one did not get.
        """
        signature = call.signature
        if not self.is_setting_up:
            entries, index = self._steps.get(signature, []), self._used.get(signature, 0)
            self._used[signature] = index + 1
            return entries[min(index, len(entries) - 1)].result if entries else None
        for index in range(self._next, len(self._setup)):
            if self._setup[index].signature == signature:
                self._next = index + 1
                return self._setup[index].result
            if call.needs_no_result:  # it may be an extra one, and must not pass over the others
                return None
        if call.needs_no_result:
            return None
        raise NotRecorded(call.name)

    def rewind(self) -> None:
        """Prepare a complete recording for a replay from the script's first line."""
        self.is_setting_up, self._next, self._used = True, 0, {}
