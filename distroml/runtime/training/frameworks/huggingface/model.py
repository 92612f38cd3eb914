"""Builds a fine-tune's model on the meta device, with the job's config, attention implementation and LoRA adapter."""

from __future__ import annotations

import copy
import os
import re
import warnings
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

import accelerate
import msgspec
import torch
import transformers
from torch import nn

from distroml.common.text.suggestions import meant
from distroml.errors import InvalidSpec
from distroml.runtime.training.frameworks.huggingface.weights.source import refusal
from distroml.runtime.training.state.initialization.pretrained.hugging_face import is_version_4
from distroml.spec.frameworks.huggingface_section import (
    CAUSAL,
    CLASSIFICATION,
    MASKED,
    SEQ2SEQ,
    HuggingFace,
    Lora,
)


class _Kind(NamedTuple):
    """The names that Transformers and PEFT use for one fine-tuning task."""

    auto_class: str
    mapping: str
    peft_task: str | None


_KINDS: Final = {
    CAUSAL: _Kind("AutoModelForCausalLM", "MODEL_FOR_CAUSAL_LM_MAPPING", "CAUSAL_LM"),
    MASKED: _Kind("AutoModelForMaskedLM", "MODEL_FOR_MASKED_LM_MAPPING", None),
    SEQ2SEQ: _Kind(
        "AutoModelForSeq2SeqLM", "MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING", "SEQ_2_SEQ_LM"
    ),
    CLASSIFICATION: _Kind(
        "AutoModelForSequenceClassification", "MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING", "SEQ_CLS"
    ),
}
_HEADS: Final = ("classifier", "score")
"""Name suffixes of the classification heads, which PEFT trains and saves automatically."""
_SLICED: Final = ("colwise", "rowwise")
_BIDIRECTIONAL: Final = ("xlnet", "bert-generation")
"""The encoder model types for which Transformers has no masked LM class."""
_CAUSAL_ON_TEXT: Final = ("llava", "mistral3", "qwen2_vl", "qwen2_5_vl", "qwen3_vl", "qwen3_vl_moe")
"""Multimodal types without a causal LM class that are known to be causal LMs on text-only input."""


def load_config(section: HuggingFace, folder: Path) -> Any:
    """Load the model's config with the job's overrides. Raise ``InvalidSpec`` if it is unsupported for the task."""
    try:
        own = transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)
    except (OSError, ValueError) as error:
        why = str(error).partition("\n")[0].rstrip(".")
        raise refusal(
            section, f"is no model that this version of Transformers has: {why}"
        ) from None
    for name in section.config:
        if not hasattr(own, name):
            field = f"huggingface.config.{name}"
            advice = meant(name, tuple(own.to_dict()))
            raise InvalidSpec(f"{field} is no setting of {own.model_type}{advice}.", field=field)
    config = transformers.AutoConfig.from_pretrained(
        folder, trust_remote_code=False, **section.config
    )
    if section.task not in (tasks := _tasks_of(config)):
        raise InvalidSpec(
            f"huggingface.task is {section.task}, and {section.model} ({config.model_type}) is for: "
            f"{', '.join(tasks) or 'none of the tasks'}.",
            field="huggingface.task",
        )
    return config


def _tasks_of(config: Any) -> list[str]:
    known = [
        task for task, kind in _KINDS.items() if type(config) in getattr(transformers, kind.mapping)
    ]
    if config.model_type in _CAUSAL_ON_TEXT and CAUSAL not in known:
        known.append(CAUSAL)
    # Transformers offers causal LM classes for these too, but an encoder would see its targets, and an encoder-decoder
    # would lose its encoder.
    sees_all = MASKED in known or config.model_type in _BIDIRECTIONAL
    is_encoder = sees_all and not getattr(config, "is_decoder", False)
    unfit = CAUSAL if is_encoder or config.is_encoder_decoder else MASKED
    return [task for task in known if task != unfit]


def empty_model(section: HuggingFace, config: Any, **options: Any) -> Any:
    """Build an unquantized model on the meta device, in training mode and with its own copy of ``config``."""
    auto_class = getattr(transformers, _KINDS[section.task].auto_class)
    if section.task == CAUSAL and type(config) not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
        auto_class = transformers.AutoModelForImageTextToText
    config, options["dtype"] = copy.deepcopy(config), getattr(torch, section.dtype)
    for part in (config, getattr(config, "text_config", config)):
        if stored_quantization(part):
            del part.quantization_config
    if not is_version_4():
        with torch.device("meta"):
            return auto_class.from_config(config, **options)
    if section.task == CAUSAL and config.model_type == "llama4":
        config = config.text_config  # version 5 takes it by itself
    # In Transformers 4, only constructors compute buffers such as rotary frequencies, so buffers need real memory.
    with accelerate.init_empty_weights(include_buffers=False):
        model = auto_class.from_config(config, **options)
    model.tie_weights()
    return model


def stored_quantization(config: Any) -> dict[str, Any] | None:
    """Return how the model's files are quantized, if they are."""
    return getattr(config, "quantization_config", None)


def model_to_train(section: HuggingFace, config: Any, *, is_deterministic: bool) -> Any:
    """Build an ``empty_model`` with the job's attention implementation, or raise ``InvalidSpec`` if that is
    unavailable.
    """
    if section.attn_implementation is None:
        return empty_model(section, config)
    if is_deterministic:
        os.environ["FLASH_ATTENTION_DETERMINISTIC"] = "1"  # its kernels ignore PyTorch's setting
    try:
        return empty_model(section, config, attn_implementation=section.attn_implementation)
    except (ValueError, ImportError, KeyError) as error:
        raise _wrong("attn_implementation", str(error).rstrip(".")) from None


def is_trained_whole(section: HuggingFace, module: str, more: Iterable[str] = ()) -> bool:
    """Return whether PEFT fully trains this module or a parent, with ``more`` added to ``modules_to_save``."""
    saved = section.lora.modules_to_save if section.lora else ()
    ends = (*saved, *more, *(_HEADS if section.task == CLASSIFICATION else ()))
    return any(f"{end}." in f"{module}." for end in ends)


def enable_checkpointing(model: Any) -> None:
    """Enable activation checkpointing, using whichever method this Transformers release provides."""
    enable = getattr(model, "activation_checkpointing_enable", None)
    (enable or model.gradient_checkpointing_enable)({"use_reentrant": False})


def declare_pad_token(section: HuggingFace, model: Any, pad: int) -> None:
    """Set the pad token in a built model's config.

    Setting it before the build would freeze that token's embedding, and it may also be the EOS token.

    Raises:
        InvalidSpec: the job changes the pad token of a model with an encoder. RoBERTa and others derive positions from
            that token.
    """
    text = model.config.get_text_config()
    own = getattr(text, "pad_token_id", None)
    if own is None:
        text.pad_token_id = pad
    elif CAUSAL in _tasks_of(model.config):
        if section.args.pad_token or section.task == CLASSIFICATION:
            text.pad_token_id = pad  # a causal classifier uses it to find the last token
    elif section.args.pad_token and own != pad:
        raise _wrong("args.pad_token", f"{section.model} was trained with its own; leave it out")


def lora_config(section: HuggingFace, lora: Lora, model: nn.Module, new: Iterable[str]) -> Any:
    """Create the PEFT ``LoraConfig``. Unlike PEFT, raise ``InvalidSpec`` for a name that matches no module.

    Args:
        new: the tensors that the pretrained model lacks. Frozen, they would stay random and be missing from the adapter.
    """
    import peft

    names = [name for name, _ in model.named_modules()]
    for field in ("target_modules", "exclude_modules", "modules_to_save"):
        ends = getattr(lora, field)
        for end in ends if isinstance(ends, tuple) else ():
            if not any(f".{name}".endswith(f".{end}") for name in names):
                advice = meant(end, tuple({name.rpartition(".")[2] for name in names}))
                raise _wrong(f"lora.{field}", f"{section.model} has no module '{end}'{advice}")
    saved = list(lora.modules_to_save)
    _refuse_shared_embedding(section, model, saved)
    # Buffers and fixed tables, such as Marian's positions, come out the same whenever the model is built.
    learned = {
        name
        for name, parameter in model.named_parameters(remove_duplicate=False)
        if parameter.requires_grad
    }
    for module in sorted({name.rpartition(".")[0] for name in learned.intersection(new)}):
        if not is_trained_whole(section, module, saved):
            saved.append(module)
    fields: dict[str, Any] = {
        name: list(value) if isinstance(value, tuple) else copy.copy(value)
        for name, value in msgspec.structs.asdict(lora).items()
        if value is not None
    }
    fields["modules_to_save"] = saved or None
    return peft.LoraConfig(**fields, task_type=_KINDS[section.task].peft_task)


def check_targets(lora: Lora, tuned: Any) -> None:
    """Raise ``InvalidSpec`` if a LoRA target, pattern or layer setting did not take effect in the PEFT model ``tuned``."""
    parameters = tuned.targeted_parameter_names
    targets = [*tuned.targeted_module_names, *parameters]
    for end in lora.target_parameters or ():
        if not any(f".{name}".endswith(f".{end}") for name in parameters):
            raise _wrong(
                "lora.target_parameters", f"the model has no parameter '{end}' that takes a LoRA"
            )
    for field in ("rank_pattern", "alpha_pattern"):
        _check_pattern(f"lora.{field}", getattr(lora, field) or {}, targets)
    if (layers := lora.layers_to_transform) is not None:
        wanted = {layers} if isinstance(layers, int) else set(layers)
        numbers = {name: set(map(int, re.findall(r"\.(\d+)(?=\.)", name))) for name in targets}
        for layer in sorted(wanted.difference(*numbers.values())):
            raise _wrong(
                "lora.layers_to_transform", f"the model has no layer {layer} with a target"
            )
        for name, own in numbers.items():
            if own and own.isdisjoint(wanted):
                raise _wrong(
                    "lora.layers_to_transform",
                    f"PEFT does not apply it to {name}; name the targets in full instead",
                )


def _check_pattern(field: str, pattern: Mapping[str, float], targets: list[str]) -> None:
    """Raise ``InvalidSpec`` if a pattern key matches no target, or if two keys conflict on one.

    PEFT uses the first match, but adapter_config.json sorts the keys, so their order must not matter.
    """
    firsts: dict[str, str] = {}
    for key, value in pattern.items():
        matched = [name for name in targets if re.fullmatch(rf"(.*\.)?({key})", name)]
        if not matched:
            raise _wrong(field, f"'{key}' matches nothing that has a LoRA")
        for name in matched:
            if pattern[firsts.setdefault(name, key)] != value:
                raise _wrong(field, f"both '{firsts[name]}' and '{key}' match {name}")


def _refuse_shared_embedding(section: HuggingFace, model: nn.Module, saved: list[str]) -> None:
    """Raise ``InvalidSpec`` if ``modules_to_save`` includes an embedding that several modules share.

    PEFT trains a copy of each saved module. The copy of ``shared`` is never called, and files have no weights for the
    others.
    """
    holders: dict[torch.Tensor, list[str]] = {}
    for name, module in model.named_modules(remove_duplicate=False):
        if isinstance(module, nn.Embedding):
            holders.setdefault(module.weight, []).append(name)
    for names in holders.values():
        for end in saved if len(names) > 1 else ():
            if any(f".{end}." in f".{name}." for name in names):
                raise _wrong(
                    "lora.modules_to_save",
                    f"'{end}' has an embedding that {section.model} shares among {', '.join(names)}, and PEFT cannot train "
                    f"that whole. Name {names[-1].rpartition('.')[2]} in target_modules instead, or train without lora",
                )


def with_lora(model: nn.Module, config: Any) -> Any:
    """Add a LoRA adapter with float32 trainable weights to a meta-device model, or raise ``InvalidSpec``."""
    import peft

    try:
        with torch.device("meta"), warnings.catch_warnings():
            warnings.filterwarnings("ignore", "fan_in_fan_out")  # PEFT sets it by itself
            wrapped = peft.get_peft_model(model, config)
    except (ValueError, TypeError) as error:
        raise _wrong("lora", str(error).rstrip(".")) from None
    for parameter in wrapped.parameters():
        if parameter.requires_grad and parameter.dtype != torch.float32:
            parameter.data = parameter.data.float()
    return wrapped


def tensor_plan(section: HuggingFace, model: Any) -> dict[str, str]:
    """Return the tensor-parallel plan from the model's config. Raise ``InvalidSpec`` if it has no usable one."""
    plan = model.config.base_model_tp_plan or {}
    if not plan or any(style not in _SLICED for style in plan.values()):
        raise InvalidSpec(
            f"distributed.strategy cannot slice {section.model}: {model.config.model_type} has no base_model_tp_plan of "
            f"{' and '.join(_SLICED)} layers. Use fsdp.",
            field="distributed.strategy",
        )
    return {f"{model.base_model_prefix}.{name}": style for name, style in plan.items()}


def _wrong(name: str, why: str) -> InvalidSpec:
    return InvalidSpec(f"huggingface.{name}: {why}.", field=f"huggingface.{name}")
