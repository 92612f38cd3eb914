"""Environment settings that a worker applies before JAX is imported."""

from __future__ import annotations

import os


def configure(threads: int) -> None:
    # XLA splits sums by the number of its threads, which would be that of the host's processors.
    os.environ["PJRT_NPROC"] = str(threads)
    # The job was given no GPU, and JAX would take most of the memory of each one that it finds.
    os.environ["JAX_PLATFORMS"] = "cpu"
