"""Loads a LoRA adapter that PEFT's ``save_pretrained`` wrote, and locates its base model."""

from __future__ import annotations

from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from torch import nn

from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.initialization.pretrained import hugging_face, lora
from distroml.runtime.training.state.initialization.pretrained.outline import Outline
from distroml.runtime.training.state.initialization.pretrained.own_loader import (
    Loaded,
    has_memory,
    watched,
)
from distroml.runtime.training.state.initialization.pretrained.reading import (
    read_json,
    state_dicts,
    weights_in,
)
from distroml.runtime.training.state.initialization.pretrained.refusal import refused, unfit

CONFIG = "adapter_config.json"
FILES = ("adapter_model.safetensors", "adapter_model.bin")
SETTINGS = ("peft_type", "r", "lora_alpha", "alpha_pattern", "use_rslora", "use_dora")
"""PEFT settings that must match, because they change what the same tensors compute."""


class SavedAdapter:
    """A saved LoRA adapter, and the part of the model that it loads into."""

    def __init__(self, outline: Outline, file: Path) -> None:
        """Raise ``InvalidSpec`` unless the model has exactly one active LoRA adapter, with matching settings."""
        self._outline, self._file = outline, file
        self._config = read_json(file.parent / CONFIG, dict[str, Any])
        tuned = [
            (prefix, module) for prefix, module in outline.modules.items() if lora.is_tuned(module)
        ]
        outermost = [
            (at, module) for at, module in tuned if not at.startswith(tuned[0][0])
        ] + tuned[:1]
        active = _active_adapters(outermost[0][1]) if len(outermost) == 1 else []
        if len(active) != 1:
            raise refused(
                file,
                "is an adapter of peft, and this job's model does not have exactly one active adapter. Return "
                "get_peft_model(base, config) from build_model",
            )
        (self._prefix, self._model), self._name = outermost[0], active[0]
        own_config = self._model.peft_config[self._name]
        differences = [
            f"{setting} is {self._config[setting]!r} in {CONFIG} and {getattr(own_config, setting)!r} here"
            for setting in SETTINGS
            if setting in self._config
            and self._config[setting] != getattr(own_config, setting, self._config[setting])
        ]
        if differences:
            raise unfit(file, differences)

    def base(self) -> Path | None:
        """Return the path of the base weights, or None if ``from_pretrained`` has already loaded them.

        Raises:
            InvalidSpec: they are not on this node.
        """
        folder = self._file.parent
        if weights_in(folder) is not None:
            return folder
        bases = self._outline.transformers.values()
        is_loaded = bases and all(map(hugging_face.was_loaded, bases))
        if is_loaded and all(map(has_memory, self._model.parameters())):
            return None
        name = str(self._config.get("base_model_name_or_path") or "")
        for path in (folder / name, Path(name).expanduser()):
            if name and path.exists():
                return path
        try:
            download = import_module("huggingface_hub").hf_hub_download
            revision = self._config.get("revision")
            return Path(
                download(name, "config.json", revision=revision, local_files_only=True)
            ).parent
        except (OSError, ValueError):
            raise refused(
                self._file,
                f"is an adapter of peft, whose base {f'{name!r} is not on this node' if name else 'is not named'}. Put "
                f"the weights of the base into the same folder, or their path into base_model_name_or_path of {CONFIG}",
            ) from None

    def load(self, *, writes: bool) -> dict[str, Any]:
        """Load the LoRA adapter through PEFT, and return its tensors by ``state_dict`` name.

        The model's tensors are modified only if ``writes`` is true.

        Raises:
            InvalidSpec: the saved tensors do not match the model's LoRA adapter.
        """
        saved = dict(next(iter(state_dicts(self._file).values())))
        load = partial(
            import_module("peft").set_peft_model_state_dict, self._model, saved, self._name
        )
        own = self._model.state_dict(keep_vars=True)
        loaded = watched(self._model, own, load, writes=writes)
        if differences := self._differences(loaded, own):
            raise unfit(self._file, differences)
        return {self._prefix + name: value for name, value in loaded.copied.items()}

    def _differences(self, loaded: Loaded, own: dict[str, Any]) -> list[str]:
        # peft gives the embeddings of a prompt to another loader.
        unexpected = sorted(loaded.unexpected - {"prompt_embeddings"})
        return [
            *loaded.errors,
            *(f"{name} is only in the file" for name in unexpected),
            *(
                f"{name} is {list(shape)} in the file and {list(own[name].shape)} here"
                for name, shape in loaded.mismatched.items()
            ),
        ]


def adapter_at(path: Path, model: nn.Module) -> Path | None:
    """Return the LoRA adapter file at or in ``path``, or None if there is none.

    For a model without PEFT, full weights in the same directory take precedence.
    """
    has_use = (
        any(map(lora.is_tuned, model.modules())) and arithmetic_flags.loads_like_from_pretrained()
    )
    if not has_use and path.is_dir() and weights_in(path) is not None:
        return None
    files = [path / name for name in FILES] if path.is_dir() else [path]
    found = (file for file in files if file.name in FILES and (file.exists() or file.is_symlink()))
    file = next(found, None)
    return file if file is not None and (file.parent / CONFIG).exists() else None


def _active_adapters(model: Any) -> list[str]:
    return list(model.peft_config) if len(model.peft_config) == 1 else list(model.active_adapters)
