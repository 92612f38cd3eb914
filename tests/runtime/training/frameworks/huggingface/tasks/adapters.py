"""Adapters on datasets in real files, without a node."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import distroml
from distroml.runtime.training.frameworks.huggingface import adapter as adapters
from distroml.runtime.training.frameworks.huggingface.adapter import HuggingFaceAdapter
from distroml.spec import convert_spec


def adapter_for(
    data: Path, model: Path, section: dict[str, Any], *, join: Any = None, **fields: Any
) -> HuggingFaceAdapter:
    adapter, section = HuggingFaceAdapter(), {"model": str(model), **section}
    adapter.spec = convert_spec(
        {"framework": "huggingface", "dataset": "data", "huggingface": section, **fields}
    )
    with mock.patch.object(adapters, "pinned_dataset", return_value=distroml.dataset(str(data))):
        adapter.init_distributed(SimpleNamespace(join=join))
    return adapter


def shown(adapter: HuggingFaceAdapter, sample: Any) -> tuple[str, str]:
    """Return the text of a sample, and the part of it that is learned."""
    batch, decode = adapter.collate([sample]), adapter.companions.tokenizer.decode
    labels = batch["labels"][0]
    return decode(batch["input_ids"][0]), decode(labels[labels != -100])
