"""Detection of whether Accelerate will shard a model, in custom loops and in Trainer."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, Final

SHARDING: Final = {"fsdp": "FSDP", "deepspeed": "DeepSpeed"}
"""The sharding libraries, which restart from memory, by their key in options and environment variables."""


def is_chosen(key: str, options: Mapping[str, Any]) -> bool:
    """Return whether ``accelerate launch`` or the Accelerator or Trainer ``options`` enable library ``key``."""
    is_launched = os.environ.get(f"ACCELERATE_USE_{key.upper()}", "").lower() == "true"
    return is_launched or any(options.get(f"{key}{end}") for end in ("", "_plugin", "_plugins"))


def library_in(options: Mapping[str, Any]) -> str | None:
    """Return the name of the chosen library that shards, if there is one."""
    return next((name for key, name in SHARDING.items() if is_chosen(key, options)), None)
