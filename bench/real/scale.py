"""The sizes of ``bench real``."""

from __future__ import annotations

from msgspec import Struct

from bench.real import link
from bench.real.finetunes import ALL_LAYERS


class Scale(Struct, frozen=True, kw_only=True):
    """The sizes and repetitions of this benchmark."""

    rounds: int
    kills: int
    """The number of faults from which warm standby processes recover."""
    calm_s: float
    """How long a run with every default is left alone after its launch."""
    kill_within_s: float
    """The span from which the wait before each of its kills is drawn."""
    layers: int
    """How many of the pretrained model's layers are trained."""
    steps: int
    kill_every_s: float
    link_width: int
    link_steps: int


FULL = Scale(
    rounds=3,
    kills=5,
    calm_s=120,
    kill_within_s=20,
    layers=ALL_LAYERS,
    steps=7,
    kill_every_s=120,
    link_width=link.FULL_WIDTH,
    link_steps=3,
)
QUICK = Scale(
    rounds=1,
    kills=1,
    calm_s=10,
    kill_within_s=3,
    layers=4,
    steps=3,
    kill_every_s=30,
    link_width=768,
    link_steps=3,
)
