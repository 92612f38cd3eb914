"""Runs ``bench.checkpoint_process`` on any version, by aliasing the modules that have since been renamed."""

from __future__ import annotations

import sys
from importlib import import_module

EARLIER = {
    "model.reports": ("reports",),
    "runtime.control.messages": ("runtime.control",),
    "runtime.control.worker_side.link": ("runtime.control.link", "runtime.worker.control_link"),
    "runtime.storage.stores.file": ("runtime.checkpoint.stores.file",),
    "runtime.training.checkpointing.checkpointer": (
        "runtime.training.state.snapshot",
        "runtime.worker.snapshot",
    ),
    "runtime.training.state.train_state": ("runtime.worker.state",),
}
"""The former names of each module, newest first and relative to ``distroml``."""


def main() -> None:
    """Install the module aliases and run the checkpoint process."""
    for today, earlier in EARLIER.items():
        for name in (f"distroml.{module}" for module in (today, *earlier)):
            try:
                sys.modules[f"distroml.{today}"] = import_module(name)
                break
            except ModuleNotFoundError as error:
                if not f"{name}.".startswith(f"{error.name}."):
                    raise
    import_module("bench.checkpoint_process").main()


if __name__ == "__main__":
    main()
