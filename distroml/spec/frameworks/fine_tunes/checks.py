"""The entry point for validating a Hugging Face fine-tune's specification."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Final

from distroml.common.text.suggestions import MAX_SHOWN, meant
from distroml.spec.frameworks.fine_tunes.data_checks import (
    ALPACA,
    ALPACA_CHAT,
    MULTI,
    REGRESSION,
    SINGLE,
    check_data,
    check_task,
)
from distroml.spec.frameworks.fine_tunes.evaluation_checks import check_evaluation
from distroml.spec.frameworks.fine_tunes.fields import refuse, value_at
from distroml.spec.frameworks.fine_tunes.model_checks import (
    check_model,
    check_strategy,
)
from distroml.spec.frameworks.fine_tunes.optimizer_checks import (
    SCHEDULES_WITHOUT_OPTIONS,
    check_optimization,
)
from distroml.spec.frameworks.fine_tunes.unsupported import refuse_method
from distroml.spec.frameworks.huggingface_section import (
    CAUSAL,
    CLASSIFICATION,
    MASKED,
    SEQ2SEQ,
    HuggingFace,
)

if TYPE_CHECKING:
    from distroml.spec.fields.job import JobSpec

CHOICES: Final[dict[str, Collection[str]]] = {
    "task": (CAUSAL, MASKED, SEQ2SEQ, CLASSIFICATION),
    "dtype": ("float32", "bfloat16"),
    "problem_type": (SINGLE, MULTI, REGRESSION),
    "quantization_config.bnb_4bit_quant_type": ("fp4", "nf4"),
    "quantization_config.bnb_4bit_compute_dtype": ("float32", "bfloat16", "float16"),
    "args.dataset_format": (ALPACA, ALPACA_CHAT),
    "lora.bias": ("none", "all", "lora_only"),
    "args.eval_strategy": ("no", "epoch", "steps"),
    "args.save_strategy": ("no", "epoch", "steps", "best"),
    "args.lr_scheduler_type": (
        *SCHEDULES_WITHOUT_OPTIONS, "cosine", "cosine_with_restarts", "cosine_with_min_lr", "cosine_warmup_with_min_lr", "polynomial",
        "inverse_sqrt", "warmup_stable_decay",
    ),
}  # fmt: skip


def check_fine_tune(spec: JobSpec) -> None:
    """Raise ``InvalidSpec`` if a fine-tune has settings that are unsupported or would be ignored."""
    section = spec.huggingface
    if section is None:
        refuse("huggingface.model", "is missing: the model's name on the hub, or its folder")
    if spec.framework != "huggingface":
        refuse("huggingface", f"needs 'framework: huggingface', not '{spec.framework}'")
    check_choices(section)
    check_model(spec, section)
    check_task(section)
    check_data(spec, section)
    check_optimization(spec, section)
    check_evaluation(spec, section.args)
    check_strategy(spec, section)


def check_choices(section: HuggingFace) -> None:
    refuse_method("huggingface.task", section.task)
    for path, choices in CHOICES.items():
        if (value := value_at(section, path)) is not None and value not in choices:
            shown = value[:MAX_SHOWN]
            refuse(
                f"huggingface.{path}",
                f"must be one of: {', '.join(choices)}; not '{shown}'{meant(shown, tuple(choices))}",
            )
