"""Detection of whether Accelerate will shard a model, in custom loops and in Trainer."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, Final

SHARDING: Final = {"fsdp": "FSDP", "deepspeed": "DeepSpeed"}
"""The names of the sharding libraries, by their key in options and environment variables.

With these, a failure takes all ranks back to a memory snapshot.
"""


def is_chosen(key: str, options: Mapping[str, Any]) -> bool:
    """Return whether ``accelerate launch`` or the Accelerator or Trainer ``options`` enable library ``key``."""
    is_launched = os.environ.get(f"ACCELERATE_USE_{key.upper()}", "").lower() == "true"
    return is_launched or any(options.get(f"{key}{end}") for end in ("", "_plugin", "_plugins"))


def library_in(options: Mapping[str, Any]) -> str | None:
    """Return "FSDP" or "DeepSpeed" if ``options`` or ``accelerate launch`` enable it, or else None."""
    return next((name for key, name in SHARDING.items() if is_chosen(key, options)), None)
