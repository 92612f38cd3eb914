"""A user's adapter as one would have written it for the first version; each batch takes long while the file PACED_WHILE exists."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import Dataset

import distroml

SAMPLES = 2048
SLOW_S = 0.01
"""The time that it takes to read one slow sample."""


class Numbers(Dataset[Any]):
    """Points on waves, by the number of the wave."""

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        if Path(os.environ["PACED_WHILE"]).exists():
            time.sleep(SLOW_S)
        return torch.sin(torch.arange(8.0) * (index % 4 + 1) + index), index % 4


class Paced(distroml.FrameworkAdapter):
    """Trains a small network on them."""

    def build_model(self, spec: Any) -> torch.nn.Module:
        return torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.ReLU(), torch.nn.Linear(16, 4))

    def build_dataset(self, spec: Any) -> Dataset[Any]:
        return Numbers()
