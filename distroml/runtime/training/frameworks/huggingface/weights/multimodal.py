"""Reinserts a separately trained language model into its multimodal parent for export.

For models such as Qwen 3.5 and Llama 4, ``AutoModelForCausalLM`` builds only the language model, which saves memory.
But inference servers load the class that config.json names, in which the same modules have different names.
"""

from __future__ import annotations

import copy
import json
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import torch
import transformers
from peft.tuners.tuners_utils import check_target_module_exists
from peft.utils.other import ModulesToSaveWrapper, get_pattern_key
from torch import Tensor

from distroml.runtime.training.frameworks.huggingface.weights import quantization
from distroml.runtime.training.state.initialization.pretrained.hugging_face import made
from distroml.runtime.training.state.initialization.pretrained.outline import Outline
from distroml.runtime.training.state.initialization.pretrained.placing import placed

_IN_ADAPTER: Final = "base_model.model."


def may_be_part(config: Any) -> bool:
    """Return whether a config looks like the text config of a multimodal model."""
    return "_text" in config.model_type and not config.architectures


def config_around(text: Any, base_config: bytes) -> Any:
    """Return the multimodal config in ``base_config`` with ``text`` as its text config.

    If the base is not a multimodal parent of ``text``, return ``text`` itself.
    """
    values = json.loads(base_config)
    kind = transformers.CONFIG_MAPPING[values["model_type"]]
    if isinstance(text, kind) or kind not in transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING:
        return text
    config = kind.from_dict(values)
    config.text_config = copy.deepcopy(text)  # with what the job has changed
    vars(config.text_config).pop("quantization_config", None)
    config.tie_word_embeddings = text.tie_word_embeddings
    return config


def around(language_model: Any, config: Any) -> Multimodal | None:
    """Build the multimodal parent of ``language_model`` on the meta device, or return None if it has none."""
    if type(language_model.config) is type(config):
        return None
    with torch.device("meta"):
        whole = transformers.AutoModelForImageTextToText.from_config(
            copy.deepcopy(config), dtype=language_model.dtype
        )
    vars(whole.config).pop("quantization_config", None)
    paths = {}
    for name, child in language_model.named_children():
        if child is language_model.get_output_embeddings():
            matches = [path for path, _ in whole.named_modules() if f".{path}".endswith(f".{name}")]
        else:
            matches = [
                path for path, module in whole.named_modules() if type(module) is type(child)
            ]
        if not matches:
            return None
        paths[name] = matches[0]
    return Multimodal(whole, config, paths)


class Multimodal:
    """A multimodal model on the meta device, with the paths of its language model's modules.

    Args:
        config: the base model's config. Unlike ``model.config``, it includes the quantization settings.
        paths: the path in ``model`` of each child module of the language model.
    """

    def __init__(self, model: Any, config: Any, paths: Mapping[str, str]) -> None:
        self.model, self.config, self._paths = model, config, paths

    def renamed(self, name: str) -> str:
        """Return the name that a module or tensor of the language model has in the whole one."""
        child, dot, rest = name.partition(".")
        return self._paths[child] + dot + rest

    def other_weights(self, folder: Path) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Read the base weights outside the language model from ``folder``.

        Return the weights that the multimodal model uses, and separately those that it does not, such as heads for
        speculative decoding.
        """
        as_stored = self.model
        if stored := getattr(self.config, "quantization_config", None):
            as_stored = copy.deepcopy(self.model)
            quantization.quantize_like_folder(as_stored, stored, folder)
        outline, trained = Outline(as_stored), tuple(f"{path}." for path in self._paths.values())
        pretrained = placed(outline, folder)
        others = {
            name: made(value)
            for name, value in pretrained.values.items()
            if not name.startswith(trained)
        }
        unused = {
            pretrained.origins[name]: others.pop(name)
            for name in sorted(others.keys() - outline.own.keys())
        }
        return quantization.dequantized(as_stored, others), unused

    def adapter_weights(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return each tensor of a LoRA adapter under two names: in the language model and in the multimodal model.

        Loaders skip a tensor whose name they do not know. With only one set of names, the adapter would load into the other class
        too, and have no effect there.
        """
        return dict(tensors) | {
            _IN_ADAPTER + self.renamed(name.removeprefix(_IN_ADAPTER)): tensor
            for name, tensor in tensors.items()
        }

    def adapter_settings(self, tuned: Any) -> dict[str, Any]:
        """Return the adapter_config.json overrides that select the same modules in the language and multimodal models.

        ``tuned`` is the PEFT model that was trained.
        """
        lora, modules = tuned.active_peft_config, tuned.targeted_module_names
        parameters = tuned.targeted_parameter_names
        changes: dict[str, Any] = {}
        wanted = set(map(self.renamed, modules))
        if self._targets(lora, changes) != wanted:
            # Full names leave no room for patterns that match differently, but one may be the end of a name in the vision tower.
            changes = dict.fromkeys(("exclude_modules", "layers_to_transform", "layers_pattern"))
            changes["target_modules"] = self._in_both(modules)
            changes["exclude_modules"] = sorted(self._targets(lora, changes) - wanted) or None
        if parameters:
            changes["target_parameters"] = self._in_both(parameters)
        if lora.modules_to_save:
            changes["modules_to_save"] = self._saved_modules(tuned.get_base_model())
        for field in ("rank_pattern", "alpha_pattern"):
            changes[field] = self._pattern(getattr(lora, field), [*modules, *parameters])
        return changes

    def _in_both(self, names: list[str]) -> list[str]:
        return sorted({*names, *map(self.renamed, names)})

    def _targets(self, lora: Any, changes: Mapping[str, Any]) -> set[str]:
        """Return the modules of the whole model that PEFT gives a LoRA with these settings."""
        changed = copy.copy(lora)
        vars(changed).update(changes)
        names = (name for name, _ in self.model.named_modules())
        return {name for name in names if check_target_module_exists(changed, name)}

    def _saved_modules(self, trained: Any) -> list[str]:
        saved = [
            name
            for name, module in trained.named_modules()
            if isinstance(module, ModulesToSaveWrapper)
        ]
        others = {name for name, _ in self.model.named_modules()} - set(map(self.renamed, saved))
        # PEFT has no way to exclude a module from these, and fails for one that the adapter has no weights of.
        return [
            end for end in self._in_both(saved) if not any(name.endswith(end) for name in others)
        ]

    def _pattern(self, pattern: Mapping[str, float], names: Iterable[str]) -> dict[str, float]:
        keys = {name: get_pattern_key(pattern, name) for name in names}
        matched = {name: key for name, key in keys.items() if key in pattern}
        if all(
            get_pattern_key(pattern, self.renamed(name)) == key for name, key in matched.items()
        ):
            return dict(pattern)
        return {
            re.escape(either): pattern[key]
            for name, key in matched.items()
            for either in self._in_both([name])
        }
