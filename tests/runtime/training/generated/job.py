"""What a generated job is made of. Each default is the plainest choice, so a job is written as what is special about it."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import asdict, replace

VARIABLE = "GENERATED_JOB"
"""Tells a worker its job."""
LOCAL = ("local_sgd", "diloco")
MESHED = ("pipeline", "tensor", "hybrid")
ARITHMETICS = {"39b54a0f": 1, "d87c5ace": 2, "4dba1ca9": 4, "93e1bd95": 4}
"""The releases that jobs are compared with, and the arithmetic of the jobs that each began."""


class Death(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """As ``harness.Kill``."""

    who: int | str
    step: int
    exchange: int = 0
    replace: bool = True


class Job(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Names are keys of the tables in the modules of the parts."""

    kill: Death | None = None
    ranks: int = 0
    """The number of ranks with which the disturbed run starts, or 0 for one per worker."""
    audits: bool = False
    """Whether the disturbed run audits each step."""
    checks_off: bool = False
    """Whether it is also run without health checks."""
    release: str = ""
    """The release whose bits it must have, if it is given that release's arithmetic."""
    paused: bool = False
    """Whether that release trains the first steps."""
    spelling: str = ""
    packaging: str = "folder"

    strategy: str = "data_parallel"
    options: dict[str, Any] = {}
    """Further fields of ``distributed``."""
    workers: int = 2
    accumulate: int = 1
    precision: str = "fp32"
    compression: str = "none"
    plan: tuple[str, ...] = ()
    """What the tensor plan cuts beside the first block."""

    form: str = "sequential"
    blocks: tuple[str, ...] = ()
    """The blocks after the first, each as ``layer`` or ``layer/wrapper``."""
    traits: tuple[str, ...] = ()
    """Tied and frozen weights, hooks and the like."""
    meta: bool = False
    file: str = ""
    earlier: str = ""
    """The strategy of another job, without transparent wrappers, that trains the first steps."""

    source: str = "indexed"
    shape: str = "pairs"
    targets: str = "all"
    samples: int = 12
    batch_size: int = 12
    holdout: bool = False

    loss: str = "default"
    declares: str = ""
    """How it says what its loss counts: by ``count`` or by ``loss_count``."""
    penalty: bool = False
    own_step: bool = False
    warms_up: bool = False
    """Whether a counter in the adapter scales the loss."""
    counts_targets: bool = False
    """In an attribute of the adapter."""
    skips_updates: bool = False
    optimizer: str = "sgd"
    groups: str = "one"
    scheduler: str = ""
    clip: str = ""
    second: str = ""
    """A moving average or a frozen reference."""
    memory: str = ""
    """State that the adapter's steps keep for themselves."""
    home: str = "attribute"
    """Where they keep it."""
    overflows: bool = False
    """Whether a loss scale is too large in some steps: that of fp16, or else that of the adapter's own GradScaler."""
    steps: int = 4

    @property
    def layers(self) -> set[str]:
        """The names of its layers and wrappers."""
        return {name for block in self.blocks for name in block.split("/")}

    @property
    def is_disturbed(self) -> bool:
        return self.kill is not None or self.ranks > 0 or self.audits

    @property
    def shrinks(self) -> bool:
        return self.ranks > 0 or (self.kill is not None and not self.kill.replace)

    @property
    def has_scaler(self) -> bool:
        return self.overflows and self.precision != "fp16"

    def plainly_spelled(self) -> Job:
        return replace(self, spelling="", packaging="folder")

    def text(self) -> str:
        return msgspec.json.encode(self).decode()


def job_of(text: str) -> Job:
    return msgspec.json.decode(text, type=Job)


def simpler(job: Job) -> Iterator[Job]:
    """Jobs that lack one of its parts. Some make no sense, and then fail in another way."""
    plainest = asdict(Job())
    if job.strategy != plainest["strategy"]:
        yield replace(job, strategy=plainest["strategy"], options={}, plan=())
    for name, value in asdict(job).items():
        if value == plainest[name] or name == "strategy":
            continue
        if name == "workers" and math.prod(job.options.get("mesh", {}).values()) > 1:
            continue
        yield replace(job, **{name: plainest[name]})
        if isinstance(value, tuple) and len(value) > 1:
            for at in range(len(value)):
                yield replace(job, **{name: value[:at] + value[at + 1 :]})
    if len(job.options) > 1:
        for left_out in job.options:
            yield replace(job, options={k: v for k, v in job.options.items() if k != left_out})
    for at, block in enumerate(job.blocks):
        layer, _, wrapper = block.partition("/")
        for other in (layer, f"mlp/{wrapper}") if wrapper else ():
            if other != block:
                yield replace(job, blocks=(*job.blocks[:at], other, *job.blocks[at + 1 :]))
