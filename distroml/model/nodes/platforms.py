"""Records of the hardware and software on which a run's bitwise result depends."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import Struct
from msgspec.structs import replace

MAX_PLATFORMS = 16
"""The number of most recently used platforms that a run records."""
MAX_NAME_CHARS = 96


class Platform(Struct, frozen=True, gc=False, kw_only=True):
    """The processor, GPU, torch version and thread count with which a rank computes."""

    processor: str
    instructions: str
    """The vector instructions that torch uses, and settings that limit those of its libraries."""
    gpu: str = ""
    torch: str
    threads: int
    rounding: str
    """A hash that is equal on platforms with identical floating-point rounding, regardless of their CPU names."""

    def __str__(self) -> str:
        gpu = f"{self.gpu}, " if self.gpu else ""
        threads = f"{self.threads} thread{'s' * (self.threads != 1)}"
        return f"{gpu}{self.processor} ({self.instructions}), torch {self.torch}, {threads}"

    def bounded(self) -> Platform:
        """Return a copy with the strings truncated to ``MAX_NAME_CHARS``, for the log."""
        texts = ("processor", "instructions", "gpu", "torch", "rounding")
        return replace(self, **{name: getattr(self, name)[:MAX_NAME_CHARS] for name in texts})


class PlatformUse(Struct, frozen=True, gc=False):
    """The first and the last step in which a platform took part."""

    platform: Platform
    first_step: int
    last_step: int | None = None
    """The last step computed on the platform, or None if it is still in use."""


def round_alike(platforms: Iterable[Platform]) -> bool:
    """Return whether the same operations give bitwise identical results on all of ``platforms``."""
    return len({platform.rounding for platform in platforms}) <= 1


def with_step(
    uses: Sequence[PlatformUse], present: Sequence[Platform], step: int
) -> tuple[PlatformUse, ...]:
    """Return ``uses`` updated for ``step`` having been computed on the ``present`` platforms."""
    first_steps = {use.platform: use.first_step for use in uses}
    gone = [
        replace(use, last_step=use.last_step or step - 1)
        for use in uses
        if use.platform not in present
    ]
    here = [
        PlatformUse(platform, first_steps.get(platform, step))
        for platform in dict.fromkeys(present)
    ]
    recent = [*gone, *here][-MAX_PLATFORMS:]
    return tuple(sorted(recent, key=lambda use: (use.first_step, str(use.platform))))
