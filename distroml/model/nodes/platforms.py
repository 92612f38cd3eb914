"""What the bits of a run depend on beside its specification, its code and its data."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import Struct
from msgspec.structs import replace

MAX_PLATFORMS = 16
"""That a run remembers; those that took part last."""
MAX_NAME_CHARS = 96


class Platform(Struct, frozen=True, gc=False, kw_only=True):
    """What a rank computes with."""

    processor: str
    instructions: str
    """The vector instructions that torch uses, and settings that limit those of its libraries."""
    gpu: str = ""
    torch: str
    threads: int
    rounding: str
    """A hash that is equal on platforms that round alike, whatever their CPUs are called."""

    def __str__(self) -> str:
        gpu = f"{self.gpu}, " if self.gpu else ""
        threads = f"{self.threads} thread{'s' * (self.threads != 1)}"
        return f"{gpu}{self.processor} ({self.instructions}), torch {self.torch}, {threads}"

    def bounded(self) -> Platform:
        """With texts that are short enough for the log."""
        texts = ("processor", "instructions", "gpu", "torch", "rounding")
        return replace(self, **{name: getattr(self, name)[:MAX_NAME_CHARS] for name in texts})


class PlatformUse(Struct, frozen=True, gc=False):
    """The first and the last step in which a platform took part."""

    platform: Platform
    first_step: int
    last_step: int | None = None
    """None: it took part in the newest one."""


def round_alike(platforms: Iterable[Platform]) -> bool:
    """Whether the same operations give bitwise identical results on all of them."""
    return len({one.rounding for one in platforms}) <= 1


def with_step(
    uses: Sequence[PlatformUse], present: Sequence[Platform], step: int
) -> tuple[PlatformUse, ...]:
    """``uses`` once ``step`` has been computed on the ``present`` platforms."""
    first_steps = {one.platform: one.first_step for one in uses}
    gone = [
        replace(one, last_step=one.last_step or step - 1)
        for one in uses
        if one.platform not in present
    ]
    here = [PlatformUse(one, first_steps.get(one, step)) for one in dict.fromkeys(present)]
    kept = [*gone, *here][-MAX_PLATFORMS:]
    return tuple(sorted(kept, key=lambda one: (one.first_step, str(one.platform))))
