"""Checks of the model that a fine-tune names, and of the strategy that trains it."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from distroml.common.text.suggestions import MAX_SHOWN
from distroml.spec.frameworks.fine_tunes.fields import ARGS, refuse
from distroml.spec.frameworks.huggingface_section import (
    HuggingFace,
    Lora,
    Quantization,
)

if TYPE_CHECKING:
    from distroml.spec.fields.job import JobSpec

QUANTIZATION: Final = "huggingface.quantization_config"
QUANTIZED_FORM: Final = (
    "load_in_4bit", "load_in_8bit", "bnb_4bit_quant_type", "bnb_4bit_use_double_quant", "llm_int8_skip_modules",
)  # fmt: skip
"""The quantization settings that determine the stored format. The others affect only computation."""
_HUB_NAME: Final = re.compile(r"(\w[\w.-]*/)?\w[\w.-]*\Z")


def check_model(spec: JobSpec, section: HuggingFace) -> None:
    usual = type(spec)()
    for field, instead in (
        ("model", "huggingface.model"),
        ("model_options", "huggingface.config"),
        ("entrypoint", "the framework pytorch for an adapter"),
    ):
        if getattr(spec, field) != getattr(usual, field):
            refuse(field, f"is not for the framework huggingface; use {instead}")
    if spec.init_from is not None and spec.init_from.file is not None:
        refuse("init_from.file", "is not for the framework huggingface; use huggingface.model")
    if not section.is_folder and not _HUB_NAME.match(section.model):
        refuse(
            "huggingface.model",
            "must be a name on the hub, such as google-bert/bert-base-uncased, or the absolute path of a folder that all "
            f"nodes have; not {section.model[:MAX_SHOWN]!r}",
        )
    if section.is_folder and section.revision is not None:
        refuse("huggingface.revision", "is for a model on the hub; a folder has none")
    if section.dtype != "float32" and (section.lora is None or spec.precision != "bf16"):
        refuse(
            "huggingface.dtype",
            f"is for the frozen weights under a LoRA, and needs {ARGS}.bf16. Trained weights are float32, since bfloat16 "
            "would round small updates away",
        )
    for name in section.config.keys() & {
        "dtype",
        "num_labels",
        "id2label",
        "label2id",
        "problem_type",
    }:
        refuse(
            f"huggingface.config.{name}", "follows from huggingface.dtype, labels and problem_type"
        )
    if section.attn_implementation is not None:
        _check_attention(spec, section.attn_implementation)
    if section.lora is not None:
        _check_lora(section.lora)
    if section.quantization_config is not None:
        _check_quantization(section.quantization_config)
        check_quantized_training(spec, section)


def _check_attention(spec: JobSpec, name: str) -> None:
    """Reject attention implementations that this job cannot train with.

    Transformers validates the name itself, on the nodes.
    """
    field = "huggingface.attn_implementation"
    if "paged" in name:
        refuse(field, "cannot be paged, which is only for generating")
    if ("flash" in name or name == "flex_attention") and spec.backend != "nccl":
        refuse(
            field,
            f"is {name[:MAX_SHOWN]}, which trains only on GPUs. Use sdpa, or set resources.gpus_per_worker",
        )
    if "flash" in name and spec.precision not in ("bf16", "fp16"):
        refuse(field, f"is {name[:MAX_SHOWN]}, which needs {ARGS}.bf16 or fp16")


def _check_lora(lora: Lora) -> None:
    if lora.init_lora_weights not in (True, "gaussian"):
        refuse("huggingface.lora.init_lora_weights", "must be true or gaussian")
    if lora.layers_to_transform is None:
        if lora.layers_pattern is not None:
            refuse("huggingface.lora.layers_pattern", "needs layers_to_transform")
    elif isinstance(lora.target_modules, str):
        refuse("huggingface.lora.layers_to_transform", "needs target_modules as a list of names")
    for field in ("rank_pattern", "alpha_pattern", "layers_pattern"):
        patterns = getattr(lora, field) or ()
        for pattern in [patterns] if isinstance(patterns, str) else patterns:
            try:
                re.compile(f"({pattern})")
            except (re.error, OverflowError, RecursionError):
                refuse(
                    f"huggingface.lora.{field}",
                    f"has {pattern[:MAX_SHOWN]!r}, which is no regular expression",
                )


def _check_quantization(config: Quantization) -> None:
    if config.load_in_4bit == config.load_in_8bit:
        refuse(QUANTIZATION, "needs either load_in_4bit or load_in_8bit")
    unused, needed = ("llm_int8_threshold", 8) if config.load_in_4bit else ("bnb_4bit_", 4)
    for name in config.__struct_fields__:
        if name.startswith(unused) and getattr(config, name) != getattr(Quantization(), name):
            refuse(f"{QUANTIZATION}.{name}", f"is for load_in_{needed}bit")


def check_quantized_training(spec: JobSpec, section: HuggingFace) -> None:
    """Raise InvalidSpec unless the job can train on a quantized base model.

    This applies whether the job quantizes the model or its files are already quantized.
    """
    if section.lora is None:
        refuse(
            "huggingface.lora",
            "is missing: the base is quantized, so its own weights cannot be trained",
        )
    if getattr(spec, "param_dtype", None):  # older workers' JobSpec has no such field
        refuse("param_dtype", "would round the scales of a quantized base; leave it out")


def check_same_base(spec: JobSpec, origin: JobSpec) -> None:
    """Raise ``InvalidSpec`` if a LoRA job's base model differs from that of its ``init_from`` job.

    The LoRA adapter would be trained on the frozen weights of that job, ``origin``, but exported for other weights.
    """
    own, source = spec.huggingface, origin.huggingface
    if own is None or source is None or own.lora is None:
        return
    advice = (
        "To train a LoRA on a job's result, export that and name the folder in huggingface.model"
    )
    if source.lora is None:
        refuse("huggingface.lora", f"cannot be added to the job of init_from. {advice}")
    # One job may pin the commit that the other resolved by default.
    revisions = {own.revision, source.revision} - {None}
    if own.model != source.model or len(revisions) > 1:
        base = source.model + (f" at {source.revision}" if source.revision else "")
        refuse(
            "huggingface.model", f"must be {base}, whose weights the job of init_from has. {advice}"
        )
    now, before = (section.quantization_config or Quantization() for section in (own, source))
    for name in QUANTIZED_FORM:
        if getattr(now, name) != getattr(before, name):
            refuse(
                f"{QUANTIZATION}.{name}",
                f"must be as in the job of init_from, whose frozen weights this one takes over. {advice}",
            )


def check_strategy(spec: JobSpec, section: HuggingFace) -> None:
    kind, mesh = spec.distributed.kind, spec.distributed.mesh
    if kind == "pipeline" or (mesh is not None and (mesh.pipeline or 1) > 1):
        refuse(
            "distributed.strategy",
            "cannot have pipeline stages with the framework huggingface: a model's forward makes masks and positions for all "
            "of its layers. Use fsdp",
        )
    if section.lora and (kind == "tensor" or (mesh is not None and (mesh.tensor or 1) > 1)):
        refuse("distributed.strategy", "cannot slice the layers of a LoRA. Use fsdp")
