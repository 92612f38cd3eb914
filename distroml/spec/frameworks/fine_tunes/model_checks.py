"""Checks of the model that a fine-tune names, and of the strategy that trains it."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from distroml.common.text.suggestions import MAX_SHOWN
from distroml.spec.frameworks.fine_tunes.fields import ARGS, refuse
from distroml.spec.frameworks.fine_tunes.section import (
    HuggingFace,
)

if TYPE_CHECKING:
    from distroml.spec import JobSpec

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


def check_same_base(spec: JobSpec, origin: JobSpec) -> None:
    """Raises InvalidSpec if a LoRA would be trained on the frozen weights of ``origin``, and exported for other ones."""
    own, theirs = spec.huggingface, origin.huggingface
    if own is None or theirs is None or own.lora is None:
        return
    advice = (
        "To train a LoRA on a job's result, export that and name the folder in huggingface.model"
    )
    if theirs.lora is None:
        refuse("huggingface.lora", f"cannot be added to the job of init_from. {advice}")
    # One of them may pin the commit that the other has found.
    revisions = {own.revision, theirs.revision} - {None}
    if own.model != theirs.model or len(revisions) > 1:
        base = theirs.model + (f" at {theirs.revision}" if theirs.revision else "")
        refuse(
            "huggingface.model", f"must be {base}, whose weights the job of init_from has. {advice}"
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
