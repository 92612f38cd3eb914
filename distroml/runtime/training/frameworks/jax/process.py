"""Environment settings that a worker applies before JAX is imported."""

from __future__ import annotations

import os


def configure(threads: int) -> None:
    # XLA's summation order depends on its thread count, which defaults to the host's CPU count.
    os.environ["PJRT_NPROC"] = str(threads)
    # The job was given no GPU, and JAX would take most of the memory of each one that it finds.
    os.environ["JAX_PLATFORMS"] = "cpu"
