"""The keys of other fine-tuning tools that a job does not have, and what to use instead.

The keys are those of Transformers, TRL, axolotl and LLaMA-Factory. Those tools have flat files, so a key is recognized in any
section where people may put it. Each table is keyed by regular expressions.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from distroml.common.text.suggestions import MAX_SHOWN
from distroml.spec.frameworks.fine_tunes.fields import ARGS, refuse, written_at

GUIDE: Final = "docs/training/fine-tunes.md"
_LORA: Final = "huggingface.lora"
_SECTIONS: Final = ("", "huggingface", ARGS, _LORA, "hyperparameters")
_MARKS_OF_A_FINE_TUNE: Final = frozenset({"huggingface", "base_model", "model_name_or_path"})
_KEYS_THAT_NAME_A_METHOD: Final = ("stage", "rl", "task", "trainer", "method")

_FOR_OTHER_TOOLS: Final = {
    r"(dpo|ipo|kto|orpo|cpo|simpo|rpo|pref|preferences?)(_\w+)?|(un)?desirable_weight|field_(chosen|rejected)"
    r"|precompute_ref_\w+": "training on preferences",
    r"(grpo|gdpo|rloo|ppo|vllm)(_\w+)?|use_vllm|num_(generations|iterations)|steps_per_generation"
    r"|reward_(funcs|weights)": "reinforcement learning",
    r"rl(hf|_\w+)?|trl|beta|rm|(process_)?reward(_\w+)?|(sync_)?ref_model\w*"
    r"|max_(prompt|completion)_length": "training on preferences or rewards",
    r"(image|video|audio|vision)s?(_\w+)?|vlm|(is_)?multimodal|processor_type|media_dir"
    r"|freeze_(vision_tower|multi_modal_projector|mm_modules)": "training on pictures or sound",
}
"""Map from patterns of other tools' keys and methods to the unsupported type of training they imply."""

OUR_NAMES: Final = {
    "base_model|model_name_or_path": "huggingface.model",
    "revision_of_model|model_revision": "huggingface.revision",
    "(overrides_of_)?model_config": "huggingface.config",
    "torch_dtype": "huggingface.dtype",
    "bnb_config_kwargs": "huggingface.quantization_config",
    "quantization_type": "huggingface.quantization_config.bnb_4bit_quant_type",
    "double_quantization": "huggingface.quantization_config.bnb_4bit_use_double_quant",
    "micro_batch_size": f"{ARGS}.per_device_train_batch_size",
    "eval_batch_size": f"{ARGS}.per_device_eval_batch_size",
    "num_epochs": f"{ARGS}.num_train_epochs",
    "optimizer": f"{ARGS}.optim",
    "lr_scheduler": f"{ARGS}.lr_scheduler_type",
    "sequence_len|cutoff_len|max_seq_length": f"{ARGS}.max_length",
    "evaluation_strategy": f"{ARGS}.eval_strategy",
    "val_size": f"{ARGS}.val_set_size",
    "template": f"{ARGS}.chat_template",
    "tokens|add_special_tokens": f"{ARGS}.added_tokens",
    "lora_r|lora_rank": f"{_LORA}.r",
    "lora_target|lora_target_modules": f"{_LORA}.target_modules",
    "lora_target_parameters": f"{_LORA}.target_parameters",
    "lora_modules_to_save|additional_target": f"{_LORA}.modules_to_save",
    "peft_layers_to_transform": f"{_LORA}.layers_to_transform",
    "peft_use_dora": f"{_LORA}.use_dora",
    "peft_use_rslora": f"{_LORA}.use_rslora",
    "early_stopping_(patience|steps)": "early_stopping.patience",
}
"""Map from patterns of other tools' keys to the equivalent field of a job."""

_INSTEAD: Final = {
    r"output_dir|overwrite_output_dir|push_to_hub|hub_\w+|save_only_model": "'distroml checkpoint export' writes the model",
    r"logging_\w+|disable_tqdm|plot_loss": "every step is logged",
    r"report_to|run_name|(wandb|mlflow)_\w+|use_tensorboard": "use tracking and name",
    r"fsdp\w*|deepspeed|ddp_\w+|parallelism_config|tensor_parallel_size|dp_\w+_size": "use distributed.strategy",
    r"resume_from_checkpoint|auto_resume_from_checkpoints": "a job resumes by itself, and init_from.job continues another",
    r"(neat_|sample_|eval_sample_)?packing\w*|padding_free": "'distroml dataset prepare' packs, with --chat or --isolate",
    r"datasets|dataset_(name|dir|prepared_path)": "register the data with 'distroml dataset add', and name it in dataset",
    r"test_datasets|eval_dataset": "use dataset_options.evaluate_on",
    r"field_messages": "use dataset_options.inputs",
    r"train_on_(inputs|prompt)": f"its opposites are {ARGS}.assistant_only_loss and completion_only_loss",
    r"special_tokens": f"use {ARGS}.pad_token and eos_token",
    r"chat_template_jinja": f"put it into a file, and name that in {ARGS}.chat_template_path",
    r"adapter|finetuning_type|use_peft": f"a job with the section {_LORA} trains a LoRA, and any other all weights",
    r"lora_target_linear": f"set {_LORA}.target_modules to all-linear",
    r"quantization_(bit|method)": "use huggingface.quantization_config.load_in_4bit or load_in_8bit",
    r"(flash|sdp|flex|eager)_attention|flash_attn": "use huggingface.attn_implementation",
    r"tf32": "set TORCH_ALLOW_TF32_CUBLAS_OVERRIDE to 1 in env",
    r"use_cpu": "use resources.gpus_per_worker",
    r"model_init_kwargs": "use huggingface.config and huggingface.dtype",
    r"trust_remote_code": "a model's own code is not run; write an adapter for it",
    r"task_type|model_type|tokenizer_type": "it follows from the model and huggingface.task",
    r"stage": "pt and sft are the huggingface.task causal_lm, which is the default",
    r"plugins|liger_\w+|(use|enable)_liger_kernel|use_unsloth": f"run the tool that has it as a script; see {GUIDE}",
}
"""Map from patterns of other tools' keys that have no equivalent field to advice on what to use."""


def refuse_unsupported(document: Any, fields: Iterable[str]) -> None:
    """Raise InvalidSpec if a fine-tune has a well-known key of another tool, and say what to do instead.

    Args:
        fields: the dotted paths of all fields that a job has.
    """
    if not _is_fine_tune(document):
        return
    written, known = list(_keys_of(document)), set(fields)
    unknown = [(path, name) for path, name, _ in written if path not in known]
    # Report unsupported training methods first, so that users do not rename keys in vain.
    for path, name, value in written:
        if name in _KEYS_THAT_NAME_A_METHOD and isinstance(value, str):
            refuse_method(path, value)
    for path, name in unknown:
        if kind := _look_up(_FOR_OTHER_TOOLS, name):
            refuse(path, f"is not supported: {_use_another_tool(kind)}")
    for path, name in unknown:
        if ours := _look_up(OUR_NAMES, name):
            refuse(path, f"has another name here: {ours}")
        if instead := _look_up(_INSTEAD, name):
            refuse(path, f"is not supported: {instead}")


def refuse_method(field: str, method: str) -> None:
    """Raise InvalidSpec if a field names a method that needs another tool, as ``task: dpo`` does."""
    if kind := _look_up(_FOR_OTHER_TOOLS, method.lower().replace("-", "_")):
        refuse(field, f"cannot be '{method[:MAX_SHOWN]}': {_use_another_tool(kind)}")


def _use_another_tool(kind: str) -> str:
    return f"for {kind}, run TRL or LLaMA-Factory with 'distroml submit --in-place'; see {GUIDE}"


def _is_fine_tune(document: Any) -> bool:
    """Return whether a document is meant as a fine-tune, which includes the whole file of another tool."""
    return isinstance(document, Mapping) and (
        document.get("framework") == "huggingface" or not _MARKS_OF_A_FINE_TUNE.isdisjoint(document)
    )


def _keys_of(document: Mapping[str, Any]) -> Iterator[tuple[str, str, object]]:
    """Yield the path, name and value of each key in the sections that are searched."""
    for parent in _SECTIONS:
        section = written_at(document, parent)
        for key, value in section.items() if isinstance(section, Mapping) else ():
            name = str(key)[:MAX_SHOWN]
            yield f"{parent}.{name}".removeprefix("."), name, value


def _look_up(table: Mapping[str, str], name: str) -> str | None:
    return next((text for pattern, text in table.items() if re.fullmatch(pattern, name)), None)
