"""The keys of other fine-tuning tools that a job does not have, and what to use instead."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from distroml.spec.frameworks.fine_tunes.fields import refuse, written_at

_INSTEAD: Final = {
    r"args\.(output_dir|push_to_hub|hub_\w+|save_only_model)": "'distroml checkpoint export' writes the model",
    r"args\.(logging_\w+|disable_tqdm)": "every step is logged",
    r"args\.(report_to|run_name)": "use tracking and name",
    r"args\.(fsdp\w*|deepspeed|ddp_\w+|parallelism_config)": "use distributed.strategy",
    r"args\.resume_from_checkpoint": "a job resumes by itself, and init_from.job continues another",
    r"args\.save_strategy": "use save_steps, or checkpointing.enabled",
    r"args\.(load_best_model_at_end|metric_for_best_model|greater_is_better)": "use checkpointing.keep_best, and export that step",
    r"args\.(packing\w*|padding_free)": "'distroml dataset prepare' packs, with --chat or --isolate",
    r"args\.warmup_ratio": "a warmup_steps below 1 is a share of all steps",
    r"args\.max_seq_length": "its name is max_length",
    r"args\.evaluation_strategy": "its name is eval_strategy",
    r"args\.use_cpu": "use resources.gpus_per_worker",
    r"args\.model_init_kwargs": "use huggingface.config and huggingface.dtype",
    r"(args\.)?trust_remote_code": "a model's own code is not run; write an adapter for it",
    r"lora\.task_type": "it follows from huggingface.task",
}
"""Arguments that those libraries have and a job does not, with what takes their place."""


def refuse_unsupported(document: Mapping[str, Any]) -> None:
    """Raises InvalidSpec for a well-known argument that a job does not have, and says what to do instead."""
    for path in ("", "args.", "lora."):
        section = written_at(document, f"huggingface.{path}".rstrip("."))
        for name in section if isinstance(section, Mapping) else ():
            for pattern, instead in _INSTEAD.items():
                if re.fullmatch(pattern, f"{path}{name}"):
                    refuse(f"huggingface.{path}{name}", f"is not supported: {instead}")
