"""All that a run of `script` leaves in its folder, as values that are equal if the runs were, but for their timings."""

from __future__ import annotations

import hashlib
import json
import re
from pathlib import Path
from typing import Any

import numpy as np
import torch

TIMINGS = re.compile(r".*_(runtime|per_second|preparation_time)|step_time")


def outcome(folder: Path) -> dict[str, Any]:
    files = [path for path in folder.rglob("*") if path.is_file()]
    return {str(path.relative_to(folder)): _comparable(_read(path)) for path in sorted(files)}


def _read(path: Path) -> Any:
    if path.suffix == ".json":
        read = json.loads(path.read_text())
        if "target_modules" in read:  # PEFT writes a set
            read["target_modules"].sort()
        return read
    if path.suffix in (".pt", ".pth"):
        return torch.load(path, weights_only=False)
    # Reading it would import Transformers; the result has them too.
    if path.name == "training_args.bin":
        return None
    return path.read_bytes()


def _comparable(value: Any) -> Any:
    if isinstance(value, dict):
        return {
            key: _comparable(one) for key, one in value.items() if not TIMINGS.fullmatch(str(key))
        }
    if isinstance(value, list | tuple):
        return [_comparable(one) for one in value]
    if isinstance(value, torch.Tensor):
        value = value.reshape(-1).view(torch.uint8).numpy()
    if isinstance(value, np.ndarray):
        value = value.tobytes()
    return hashlib.sha256(value).hexdigest()[:16] if isinstance(value, bytes) else repr(value)
