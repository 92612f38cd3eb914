"""``bench.checkpoint_process``, also on a version that has some of its imports under other names."""

from __future__ import annotations

import sys
from importlib import import_module

MOVED = {
    "distroml.runtime.control.link": "distroml.runtime.worker.control_link",
    "distroml.runtime.control.messages": "distroml.runtime.control",
    "distroml.runtime.training.state.snapshot": "distroml.runtime.worker.snapshot",
    "distroml.runtime.training.state.train_state": "distroml.runtime.worker.state",
}
"""Today's name -> the earlier one."""


def main() -> None:
    """The process."""
    for today, earlier in MOVED.items():
        try:
            import_module(today)
        except ModuleNotFoundError as error:
            if not f"{today}.".startswith(f"{error.name}."):
                raise
            sys.modules[today] = import_module(earlier)
    import_module("bench.checkpoint_process").main()


if __name__ == "__main__":
    main()
