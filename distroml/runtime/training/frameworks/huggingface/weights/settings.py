"""Hashes the settings that determine a job's tokenizer and configuration files.

The digest is stored with these files, so that a job can tell whether a restored state has its own settings. A
specification's digest must therefore never change: it covers the JSON that release d87c5ace wrote for the section, plus
newer fields only if they are set.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Any, Final

import msgspec

from distroml.spec.frameworks.huggingface_section import HuggingFace, Lora

_LATER_FIELDS: Final = ("quantization_config",)
"""Fields hashed only when set. Add a new field here if it affects the files; ``lora`` is already covered."""
_TOKENIZER_ARGUMENTS: Final = (
    "added_tokens",
    "chat_template",
    "chat_template_path",
    "eos_token",
    "pad_token",
)
"""The only ``args`` that change the files."""

_FIRST_FIELDS: Final = (
    "model", "revision", "task", "args", "lora", "config", "dtype", "labels", "problem_type", "chat_date",
)  # fmt: skip
_FIRST_LORA_FIELDS: Final = (
    "r", "lora_alpha", "lora_dropout", "target_modules", "exclude_modules", "modules_to_save", "bias", "use_rslora", "use_dora",
)  # fmt: skip
_FIRST_ARGUMENTS: Final[dict[str, Any]] = {
    "per_device_train_batch_size": None, "gradient_accumulation_steps": None, "num_train_epochs": None, "max_steps": None,
    "learning_rate": None, "lr_scheduler_type": "linear", "lr_scheduler_kwargs": {}, "warmup_steps": 0.0, "optim": None,
    "weight_decay": None, "adam_beta1": 0.9, "adam_beta2": 0.999, "adam_epsilon": 1e-8, "max_grad_norm": None, "bf16": None,
    "fp16": None, "activation_checkpointing": False, "gradient_checkpointing": False, "seed": None, "dataloader_drop_last": None,
    "eval_strategy": None, "eval_steps": None, "per_device_eval_batch_size": 8, "save_steps": None, "save_total_limit": None,
    "max_length": 1024, "dataset_text_field": None, "assistant_only_loss": False, "completion_only_loss": None,
    "chat_template_path": None, "eos_token": None, "pad_token": None, "mlm_probability": 0.15, "source_prefix": "",
    "max_target_length": None,
}  # fmt: skip
"""The argument defaults that release d87c5ace hashed regardless of the job's values."""


def settings_sha256(section: HuggingFace) -> str:
    """Return the SHA-256 of the settings that determine a fine-tune's tokenizer and configuration files."""
    settings = _values(section, _FIRST_FIELDS, _LATER_FIELDS)
    settings["args"] = _FIRST_ARGUMENTS | _values(section.args, (), _TOKENIZER_ARGUMENTS)
    if section.lora is not None:
        settings["lora"] = _values(section.lora, _FIRST_LORA_FIELDS, Lora.__struct_fields__)
    if (quantization := section.quantization_config) is not None:
        settings["quantization_config"] = _values(quantization, (), quantization.__struct_fields__)
    return hashlib.sha256(msgspec.json.encode(settings)).hexdigest()


def _values(struct: msgspec.Struct, always: Iterable[str], if_set: Iterable[str]) -> dict[str, Any]:
    defaults = {field.name: field.default for field in msgspec.structs.fields(struct)}
    changed = sorted(name for name in if_set if getattr(struct, name) != defaults[name])
    return {name: getattr(struct, name) for name in (*always, *changed)}
