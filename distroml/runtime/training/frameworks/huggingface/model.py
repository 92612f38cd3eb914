"""The model of a task, without weights: its configuration and its LoRA."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Iterable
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
from distroml.runtime.training.state.initialization.pretrained.versions import is_version_4
from distroml.spec.frameworks.fine_tunes.section import (
    CAUSAL,
    CLASSIFICATION,
    MASKED,
    SEQ2SEQ,
    HuggingFace,
    Lora,
)


class _Kind(NamedTuple):
    """A task by its names in Transformers and PEFT."""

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
"""Ends of the names of modules that PEFT trains and saves by itself for a classification."""
_SLICED: Final = ("colwise", "rowwise")
_BIDIRECTIONAL: Final = ("xlnet", "bert-generation")
"""Encoders of which Transformers has no masked model."""


def load_config(section: HuggingFace, folder: Path) -> Any:
    """Raises InvalidSpec if Transformers does not know the model, or not for the task."""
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
    if getattr(own, "quantization_config", None):
        raise refusal(section, "is quantized; name the model that it was made from")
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
    # Transformers also builds a causal model of these: an encoder that sees what it is to predict, or half a model.
    sees_all = MASKED in known or config.model_type in _BIDIRECTIONAL
    is_encoder = sees_all and not getattr(config, "is_decoder", False)
    unfit = CAUSAL if is_encoder or config.is_encoder_decoder else MASKED
    return [task for task in known if task != unfit]


def empty_model(section: HuggingFace, config: Any) -> Any:
    """On the meta device, in training mode, with its own copy of ``config``."""
    auto_class = getattr(transformers, _KINDS[section.task].auto_class)
    config, dtype = copy.deepcopy(config), getattr(torch, section.dtype)
    if not is_version_4():
        with torch.device("meta"):
            return auto_class.from_config(config, dtype=dtype)
    # There only constructors compute buffers, such as rotary frequencies, so these need memory from the start.
    with accelerate.init_empty_weights(include_buffers=False):
        model = auto_class.from_config(config, dtype=dtype)
    model.tie_weights()
    return model


def enable_checkpointing(model: Any) -> None:
    """Have the model recompute its activations, by whichever name this release has for that."""
    enable = getattr(model, "activation_checkpointing_enable", None)
    (enable or model.gradient_checkpointing_enable)({"use_reentrant": False})


def declare_pad_token(section: HuggingFace, model: Any, pad: int) -> None:
    """Not before the model is built: an embedding never learns its pad token, which may be the one that ends a text.

    Raises:
        InvalidSpec: it has an encoder, and another pad token. RoBERTa and others count positions from that.
    """
    text = model.config.get_text_config()
    own = getattr(text, "pad_token_id", None)
    if own is None:
        text.pad_token_id = pad
    elif CAUSAL in _tasks_of(model.config):
        if section.args.pad_token or section.task == CLASSIFICATION:
            text.pad_token_id = pad  # by which such a classifier finds the last token
    elif section.args.pad_token and own != pad:
        raise _wrong("args.pad_token", f"{section.model} was trained with its own; leave it out")


def lora_config(section: HuggingFace, lora: Lora, model: nn.Module, new: Iterable[str]) -> Any:
    """Raises InvalidSpec for a name that matches no module, which PEFT lets pass.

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
    covering = (*saved, *(_HEADS if section.task == CLASSIFICATION else ()))
    # Buffers and fixed tables, such as Marian's positions, come out the same whenever the model is built.
    learned = {
        name for name, one in model.named_parameters(remove_duplicate=False) if one.requires_grad
    }
    for module in sorted({name.rpartition(".")[0] for name in learned.intersection(new)}):
        parts = module.split(".")
        around = (".".join(parts[:count]) for count in range(1, len(parts) + 1))
        if not any(name.endswith(covering) for name in around):
            saved.append(module)
            covering += (module,)
    fields: dict[str, Any] = {
        name: list(value) if isinstance(value, tuple) else value
        for name, value in msgspec.structs.asdict(lora).items()
        if value is not None
    }
    fields["modules_to_save"] = saved or None
    return peft.LoraConfig(**fields, task_type=_KINDS[section.task].peft_task)


def _refuse_shared_embedding(section: HuggingFace, model: nn.Module, saved: list[str]) -> None:
    """PEFT trains a copy of each saved module. Nothing calls that of ``shared``, and files have no weights for the others."""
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
    """Of a model on the meta device. What is trained is float32, whatever the base is. Raises InvalidSpec."""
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
    """The model's own plan. Raises InvalidSpec if it has none that fits."""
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
