"""What a job leaves in its folder, in a form that can be compared with another job's."""

from __future__ import annotations

import hashlib
import json
import pickle
from pathlib import Path
from typing import Any

import numpy as np
import torch


def comparable(value: Any, folder: Path) -> Any:
    """Tensors as digests, and paths without the job's folder."""
    if isinstance(value, torch.Tensor):
        value = value.detach().numpy()
    if isinstance(value, np.ndarray):
        return value.item() if value.size == 1 else hashlib.sha256(value.tobytes()).hexdigest()[:16]
    if isinstance(value, dict):
        return {str(comparable(key, folder)): comparable(one, folder) for key, one in value.items()}
    if isinstance(value, list | tuple):
        return [comparable(one, folder) for one in value]
    return value.replace(str(folder), "") if isinstance(value, str) else value


def report(rank: int, **results: Any) -> None:
    """For a script's end."""
    Path(f"result-{rank}.json").write_text(json.dumps(comparable(results, Path.cwd())))


def files_in(folder: Path) -> dict[str, Any]:
    found = {str(one.relative_to(folder)): one for one in folder.rglob("*") if one.is_file()}
    return {name: _contents(path, folder) for name, path in sorted(found.items())}


def _contents(path: Path, folder: Path) -> Any:
    if path.suffix in (".ckpt", ".bin", ".pkl", ".pt"):
        try:
            return comparable(torch.load(path, weights_only=False), folder)
        except (RuntimeError, EOFError, pickle.UnpicklingError) as error:
            return f"damaged: {error}"
    if path.suffix == ".json":
        return json.loads(path.read_text())
    return path.read_bytes()
