"""Recovery for torchtitan's ``Trainer``, in which all ranks go back to a memory snapshot."""

from __future__ import annotations


def install(package: str) -> None:
    from distroml.runtime.script.inside.fronts.frameworks.torchtitan import training

    training.install()
