"""Checks of a fine-tune's task and data."""

from __future__ import annotations

import calendar
import re
from typing import TYPE_CHECKING, Final

from distroml.spec.datasets import check_transform, is_built_in
from distroml.spec.frameworks.fine_tunes.fields import ARGS, refuse, value_at
from distroml.spec.frameworks.huggingface_section import (
    CAUSAL,
    CLASSIFICATION,
    MASKED,
    SEQ2SEQ,
    Arguments,
    HuggingFace,
)

if TYPE_CHECKING:
    from distroml.spec.fields.job import JobSpec

SINGLE, MULTI = "single_label_classification", "multi_label_classification"
REGRESSION: Final = "regression"
ALPACA, ALPACA_CHAT = "alpaca", "alpaca_chat"
_ONLY_FOR: Final = {
    CAUSAL: (
        "args.assistant_only_loss", "args.completion_only_loss", "args.chat_template_path", "args.eos_token", "chat_date",
        "args.chat_template", "args.added_tokens", "args.dataset_format",
    ),
    MASKED: ("args.mlm_probability",),
    SEQ2SEQ: ("args.source_prefix", "args.max_target_length"),
    CLASSIFICATION: ("labels", "problem_type"),
}  # fmt: skip
_DATASET_OPTIONS: Final = ("transform", "evaluate_on", "inputs", "targets")


def check_task(section: HuggingFace) -> None:
    usual = HuggingFace(model=section.model)
    for task, paths in _ONLY_FOR.items():
        for path in paths:
            if task != section.task and value_at(section, path) != value_at(usual, path):
                refuse(f"huggingface.{path}", f"is for the task {task}, not for {section.task}")
    if len(set(section.labels)) != len(section.labels) or len(section.labels) == 1:
        refuse("huggingface.labels", "must be two or more different names")
    if section.labels and section.problem_type == REGRESSION:
        refuse("huggingface.labels", "names classes, and a regression has none")
    _check_template(section.args)
    if section.chat_date and not _is_date(section.chat_date):
        refuse("huggingface.chat_date", "must be a date like 2026-01-31")


def takes_template_from_hub(args: Arguments) -> bool:
    """Return whether ``chat_template_path`` names a model on the hub rather than a file or folder."""
    return not (args.chat_template_path or "/").startswith(("/", "~"))


def _check_template(args: Arguments) -> None:
    path = args.chat_template_path or ""
    if path and args.chat_template:
        refuse(f"{ARGS}.chat_template", "contradicts chat_template_path; leave one of the two out")
    is_model = re.fullmatch(r"\w[\w.-]*/[\w.-]+(@[\w./-]+)?", path) and not path.endswith(
        (".jinja", ".j2")
    )
    if takes_template_from_hub(args) and not is_model:
        refuse(
            f"{ARGS}.chat_template_path",
            "must be the absolute path of a Jinja file that all nodes have, or a model such as Qwen/Qwen3-0.6B. A name "
            "such as chatml belongs in chat_template",
        )
    if not re.fullmatch(r"[\w.-]*", args.chat_template or ""):
        refuse(
            f"{ARGS}.chat_template",
            "must be a name such as chatml or qwen3. A Jinja file or a model belongs in chat_template_path",
        )


def _is_date(text: str) -> bool:
    if not (match := re.fullmatch(r"([1-9]\d{3})-(0[1-9]|1[0-2])-(\d\d)", text, re.ASCII)):
        return False
    year, month, day = map(int, match.groups())
    return 1 <= day <= calendar.monthrange(year, month)[1]


def check_data(spec: JobSpec, section: HuggingFace) -> None:
    options = spec.dataset_options
    if is_built_in(spec.dataset):
        refuse("dataset", "must name a registered dataset: distroml dataset add NAME PATH")
    for name, value in options.items():
        field = f"dataset_options.{name}"
        if name not in _DATASET_OPTIONS:
            refuse(field, f"is unknown; there are: {', '.join(_DATASET_OPTIONS)}")
        if not isinstance(value, str):
            refuse(field, f"must be a text, not {value!r}")
    if transform := options.get("transform"):
        check_transform(transform, "dataset_options.transform")
    if "targets" in options and section.task in (CAUSAL, MASKED):
        refuse("dataset_options.targets", f"is not for {section.task}, which predicts its input")
    if "inputs" in options and section.args.dataset_text_field not in (None, options["inputs"]):
        refuse(
            f"{ARGS}.dataset_text_field",
            "differs from dataset_options.inputs; leave one of the two out",
        )
    if section.args.dataset_format and input_fields(spec):
        refuse(
            f"{ARGS}.dataset_format",
            "reads instruction, input and output; leave dataset_options.inputs and dataset_text_field out",
        )
    most = 2 if section.task == CLASSIFICATION else 1
    if len(input_fields(spec)) > most:
        refuse(
            "dataset_options.inputs", f"names more fields than the {most} that {section.task} reads"
        )


def input_fields(spec: JobSpec) -> tuple[str, ...]:
    """Return the names of the sample fields that the job specifies as the model's input."""
    assert spec.huggingface is not None
    named = spec.dataset_options.get("inputs") or spec.huggingface.args.dataset_text_field or ""
    return tuple(name.strip() for name in str(named).split(",") if name.strip())
