"""Supports Hugging Face's Trainer, and the subclasses that leave its loop alone, as in TRL and Sentence Transformers."""

from __future__ import annotations


def install(package: str) -> None:
    from distroml.runtime.script.inside.fronts.frameworks.trainer.hooks import Hooks

    Hooks().install()
