"""A row for each field of a specification: another value for it, or the test that shows what it does.

``CHANGES`` has the fields whose effect shows in a job's result. A text that begins with ``$`` stands for a model, dataset or file of
``test_each_field.py``.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from tests.runtime.worker.startup.settings.runs import ADAPTERS

Fields = dict[str, Any]
ARGS, LORA, BITS = "huggingface.args", "huggingface.lora", "huggingface.quantization_config"


class Change(NamedTuple):
    value: Any
    base: Fields
    """The job in which the field gets that value."""
    continued: str = "works"
    """Or "refused" or "warned", if a job that continues the base cannot have it."""


MLP: Fields = {
    "steps": 6, "model_options.hidden": 64, "dataset_options.samples": 28, "hyperparameters.batch_size": 8,
    "hyperparameters.optimizer": "sgd", "hyperparameters.lr": 0.01,
}  # fmt: skip
PAIR = MLP | {"resources.workers": 2}
DILOCO = PAIR | {"distributed": {"strategy": "diloco", "sync_every_n_steps": 2}}
OWN = {"steps": 6, "entrypoint": f"{ADAPTERS}:Scheduled", "model_options.schedule": "function"}
COUNTING = OWN | {
    "entrypoint": f"{ADAPTERS}:Counting",
    "evaluate_every_n_steps": 1,
    "early_stopping.patience": 1,
}

CHATS: Fields = {
    "framework": "huggingface", "dataset": "$chats", "huggingface.model": "$llama", f"{ARGS}.max_steps": 6,
    f"{ARGS}.learning_rate": 0.01, f"{ARGS}.per_device_train_batch_size": 3, f"{ARGS}.lr_scheduler_type": "cosine",
}  # fmt: skip
TEXTS = CHATS | {"dataset": "$texts", f"{ARGS}.dataset_text_field": "text"}
EVALUATED = CHATS | {"dataset_options.evaluate_on": "$chats"}
LORAS = CHATS | {f"{LORA}.r": 2, "huggingface.model": "$biased"}
FOUR_BITS, EIGHT_BITS = (LORAS | {f"{BITS}.load_in_{bits}bit": True} for bits in (4, 8))
RANKED = EVALUATED | {f"{ARGS}.metric_for_best_model": "loss"}
KEPT = MLP | {"checkpointing.keep_best": 1, "checkpointing.best_metric": "eval_loss"}
MASKED = TEXTS | {"huggingface.model": "$bert", "huggingface.task": "masked_lm"}
CLASSES = MASKED | {"huggingface.task": "classification"}
SEQ2SEQ = TEXTS | {
    "huggingface.model": "$flan",
    "huggingface.task": "seq2seq",
    "dataset_options.targets": "other",
}

CHANGES = {
    "model": Change("cnn", {"steps": 6}, "refused"),
    "model_options": Change({"schedule": "cosine"}, OWN),
    "entrypoint": Change(f"{ADAPTERS}:Fixed", OWN),
    "dataset": Change("digits", {"steps": 6}),
    "dataset.mix": Change({"$chats": 1, "$prompts": 3}, CHATS | {"dataset": {"mix": {"$chats": 3, "$prompts": 1}}}),
    "dataset_options": Change({"samples": 40}, MLP),
    "seed": Change(1, MLP),
    "steps": Change(7, MLP),
    "precision": Change("bf16", MLP),
    "evaluate_every_n_steps": Change(3, MLP),
    "resources.workers": Change(2, MLP),
    "hyperparameters.batch_size": Change(4, MLP),
    "hyperparameters.lr": Change(0.02, MLP),
    "hyperparameters.epochs": Change(2, MLP | {"steps": None}),
    "hyperparameters.optimizer": Change("adamw", MLP),
    "hyperparameters.weight_decay": Change(0.1, MLP),
    "hyperparameters.momentum": Change(0.9, MLP),
    "hyperparameters.accumulate": Change(2, MLP),
    "hyperparameters.clip_norm": Change(0.01, MLP),
    "hyperparameters.drop_last": Change(True, MLP),
    "checkpointing.enabled": Change(False, MLP),
    "checkpointing.every_n_steps": Change(5, MLP),
    "checkpointing.keep_best": Change(0, KEPT),
    "checkpointing.best_metric": Change("loss", KEPT),
    "checkpointing.best_is": Change("max", KEPT),
    "checkpointing.export_best": Change(True, KEPT),
    "early_stopping.metric": Change("falling", COUNTING),
    "early_stopping.patience": Change(2, COUNTING),
    "early_stopping.best_is": Change("max", COUNTING),
    "early_stopping.min_delta": Change(9, COUNTING | {"early_stopping.best_is": "max"}),
    "health.skip_steps": Change([4], MLP),
    "distributed.strategy": Change("local_sgd", DILOCO),
    "distributed.sync_every_n_steps": Change(1, DILOCO),
    "distributed.outer_lr": Change(0.3, DILOCO),
    "distributed.outer_momentum": Change(0.3, DILOCO),
    "distributed.max_staleness": Change(1, PAIR | {"distributed.strategy": "parameter_server"}),
    "compression.enabled": Change(False, PAIR | {"compression.method": "topk"}),
    "compression.method": Change("onebit", PAIR | {"compression.method": "topk"}),
    "compression.ratio": Change(0.1, PAIR | {"compression.method": "topk"}),
    "compression.rank": Change(1, PAIR | {"compression.method": "powersgd"}),
    "huggingface.model": Change("$twin", CHATS, "warned"),
    "huggingface.task": Change("classification", MASKED, "refused"),
    "huggingface.config": Change({"attention_dropout": 0.5}, CHATS),
    "huggingface.dtype": Change("bfloat16", LORAS | {"precision": "bf16"}, "refused"),
    "huggingface.labels": Change(["yes", "no"], CLASSES),
    "huggingface.problem_type": Change("regression", CLASSES | {"dataset_options.targets": "number"}, "refused"),
    "huggingface.chat_date": Change("2027-02-02", CHATS | {f"{ARGS}.chat_template_path": "$dated", "huggingface.chat_date": "2026-01-01"}),
    "huggingface.attn_implementation": Change("eager", CHATS | {"precision": "bf16"}),
    f"{ARGS}.per_device_train_batch_size": Change(2, CHATS),
    f"{ARGS}.gradient_accumulation_steps": Change(2, CHATS),
    f"{ARGS}.num_train_epochs": Change(2, CHATS | {f"{ARGS}.max_steps": None, f"{ARGS}.num_train_epochs": 1}),
    f"{ARGS}.max_steps": Change(7, CHATS),
    f"{ARGS}.learning_rate": Change(0.001, CHATS),
    f"{ARGS}.lr_scheduler_type": Change("linear", CHATS),
    f"{ARGS}.lr_scheduler_kwargs": Change({"num_cycles": 0.25}, CHATS),
    f"{ARGS}.warmup_steps": Change(4, CHATS),
    f"{ARGS}.warmup_ratio": Change(0.5, CHATS),
    f"{ARGS}.optim": Change("adafactor", CHATS),
    f"{ARGS}.optim_args": Change("momentum=0.5", CHATS | {f"{ARGS}.optim": "sgd"}),
    f"{ARGS}.weight_decay": Change(0.1, CHATS),
    f"{ARGS}.adam_beta1": Change(0.5, CHATS),
    f"{ARGS}.adam_beta2": Change(0.5, CHATS),
    f"{ARGS}.adam_epsilon": Change(0.01, CHATS),
    f"{ARGS}.max_grad_norm": Change(0.01, CHATS),
    f"{ARGS}.bf16": Change(True, CHATS),
    f"{ARGS}.fp16": Change(True, CHATS),
    f"{ARGS}.seed": Change(1, CHATS),
    f"{ARGS}.dataloader_drop_last": Change(True, CHATS),
    f"{ARGS}.eval_steps": Change(3, EVALUATED),
    f"{ARGS}.evals_per_epoch": Change(4, EVALUATED),
    f"{ARGS}.per_device_eval_batch_size": Change(1, EVALUATED),
    f"{ARGS}.val_set_size": Change(2, CHATS),
    f"{ARGS}.save_steps": Change(5, CHATS),
    f"{ARGS}.saves_per_epoch": Change(1, CHATS),
    f"{ARGS}.save_strategy": Change("epoch", CHATS),
    f"{ARGS}.load_best_model_at_end": Change(True, EVALUATED),
    f"{ARGS}.metric_for_best_model": Change("perplexity", EVALUATED),
    f"{ARGS}.greater_is_better": Change(True, RANKED),
    f"{ARGS}.max_length": Change(12, CHATS),
    f"{ARGS}.dataset_text_field": Change("other", TEXTS),
    f"{ARGS}.dataset_format": Change("alpaca_chat", CHATS | {"dataset": "$alpaca", f"{ARGS}.dataset_format": "alpaca"}),
    f"{ARGS}.assistant_only_loss": Change(True, CHATS),
    f"{ARGS}.completion_only_loss": Change(False, CHATS | {"dataset": "$prompts"}),
    f"{ARGS}.chat_template_path": Change("$template", CHATS),
    f"{ARGS}.chat_template": Change("chatml", CHATS),
    f"{ARGS}.added_tokens": Change(["cat"], CHATS),
    f"{ARGS}.eos_token": Change("<end>", TEXTS),
    f"{ARGS}.mlm_probability": Change(0.5, MASKED),
    f"{ARGS}.source_prefix": Change("say: ", SEQ2SEQ),
    f"{ARGS}.max_target_length": Change(3, SEQ2SEQ),
    f"{LORA}.r": Change(4, LORAS, "refused"),
    f"{LORA}.lora_alpha": Change(32, LORAS),
    f"{LORA}.lora_dropout": Change(0.5, LORAS),
    f"{LORA}.target_modules": Change(["k_proj"], LORAS, "refused"),
    f"{LORA}.exclude_modules": Change(["q_proj"], LORAS, "refused"),
    f"{LORA}.modules_to_save": Change(["up_proj"], LORAS, "refused"),
    f"{LORA}.bias": Change("all", LORAS),
    f"{LORA}.use_rslora": Change(True, LORAS),
    f"{LORA}.use_dora": Change(True, LORAS, "refused"),
    f"{LORA}.target_parameters": Change(["up_proj.weight"], LORAS, "refused"),
    f"{LORA}.layers_to_transform": Change([1], LORAS, "refused"),
    f"{LORA}.rank_pattern": Change({"q_proj": 4}, LORAS, "refused"),
    f"{LORA}.alpha_pattern": Change({"q_proj": 32}, LORAS),
    f"{LORA}.init_lora_weights": Change("gaussian", LORAS, "warned"),
    f"{BITS}.load_in_4bit": Change(True, LORAS, "refused"),
    f"{BITS}.bnb_4bit_quant_type": Change("nf4", FOUR_BITS, "refused"),
    f"{BITS}.bnb_4bit_use_double_quant": Change(True, FOUR_BITS, "refused"),
    f"{BITS}.bnb_4bit_compute_dtype": Change("bfloat16", FOUR_BITS),
    f"{BITS}.load_in_8bit": Change(True, LORAS, "refused"),
    f"{BITS}.llm_int8_threshold": Change(1, EVALUATED | EIGHT_BITS),
    f"{BITS}.llm_int8_skip_modules": Change(["lm_head", "up_proj"], EIGHT_BITS, "refused"),
}  # fmt: skip

_SCHEDULING, _STRATEGIES = "runtime/coordinator/scheduling", "runtime/training/strategies"
_HEALTH, _FINE_TUNES = "runtime/training/health", "runtime/training/frameworks/huggingface"

ELSEWHERE = {
    "consensus/handlers/test_chains.py": "after continues",
    "consensus/handlers/test_projects.py": "project",
    "consensus/handlers/test_webhooks.py": "webhook",
    "deployments/job_images/test_jobs.py": "image mounts",
    "deployments/trackers/test_servers.py": "tracking.mlflow.experiment tracking.tensorboard.directory",
    "deployments/trackers/test_wandb_library.py": "tracking.wandb.project tracking.wandb.entity tracking.wandb.url",
    "http/experiments/test_search.py": "name tags notes group params",
    "http/test_one_node.py": "resources.nodes resources.one_node",
    "integration/test_checkpoints.py": "init_from.job init_from.step init_from.weights_only",
    "integration/test_gpu_jobs.py": "resources.gpus_per_worker",
    "integration/test_object_store.py": "checkpointing.store",
    "integration/test_replay.py": "health.rollback_before_steps health.rollback_after_steps",
    "runtime/checkpoint/replicas/test_repair.py": "checkpointing.replicas",
    "runtime/coordinator/checkpoints/test_retention.py": "checkpointing.keep_last checkpointing.keep_every_n_steps",
    "runtime/coordinator/gpu_allocation/test_allocation.py": "resources.gpu_model",
    "runtime/coordinator/lifecycle/test_planned_changes.py": "resources.spares",
    "runtime/coordinator/lifecycle/test_time_limit.py": "time_limit_s",
    "runtime/coordinator/monitoring/test_hang_limit.py": "hang_limit_s",
    "runtime/coordinator/test_reconciler_failures.py": "max_restarts",
    f"{_SCHEDULING}/test_backfill.py": "backfill",
    f"{_SCHEDULING}/test_sharing.py": "priority preemptible resources.min_workers",
    f"{_SCHEDULING}/test_starvation.py": "node_selector",
    f"{_SCHEDULING}/topology/test_choice.py": "topology.pack topology.spread topology.required",
    "runtime/integrations/trackers/test_credentials.py": "tracking.mlflow.url tracking.mlflow.username tracking.mlflow.secret",
    "runtime/integrations/trackers/test_following.py": "tracking.wandb.secret",
    "runtime/script/inside/restore/replay/test_cluster.py": "in_place",
    "runtime/script/test_jobs.py": "script on_restart standby env code",
    "runtime/training/communication/test_device.py": "distributed.backend",
    "runtime/training/frameworks/test_loading.py": "framework",
    f"{_FINE_TUNES}/optimizers/test_factory.py": f"{ARGS}.optim_target_modules",
    f"{_FINE_TUNES}/tasks/test_tasks.py": f"{ARGS}.pad_token",
    f"{_FINE_TUNES}/test_evaluation.py": f"{ARGS}.eval_strategy {ARGS}.save_total_limit",
    f"{_FINE_TUNES}/test_like_trainer.py": f"{ARGS}.activation_checkpointing {ARGS}.gradient_checkpointing",
    f"{_FINE_TUNES}/weights/test_frozen_base.py": "huggingface.revision",
    f"{_FINE_TUNES}/weights/test_model_options.py": f"{LORA}.layers_pattern",
    "runtime/training/gradients/test_sync.py": "distributed.reduction",
    f"{_HEALTH}/audits/test_audits.py": "health.audit_every_n_steps health.repeat_not_finite",
    f"{_HEALTH}/divergence/test_check.py": "health.on_divergence health.max_skips",
    f"{_HEALTH}/divergence/test_detector.py": "health.spike_factor health.spike_min_rise health.spike_window health.max_rollbacks",
    f"{_HEALTH}/holders/test_check.py": "health.compare_every_n_steps",
    f"{_HEALTH}/slow/test_check.py": "health.slow_ranks",
    "runtime/training/state/changes/test_state.py": "strict",
    "runtime/training/state/test_sharded_checkpoints.py": "checkpointing.delta checkpointing.compression",
    f"{_STRATEGIES}/fsdp/test_precision.py": "param_dtype",
    f"{_STRATEGIES}/sharding/test_adapters.py": "distributed.zero_stage distributed.gather_after_update",
    f"{_STRATEGIES}/test_compressed.py": "compression.copy_every_n_steps",
    f"{_STRATEGIES}/test_first_weights.py": "init_from.file",
    f"{_STRATEGIES}/test_hybrid.py": "distributed.mesh.replica distributed.mesh.shard distributed.mesh.pipeline distributed.mesh.tensor",
    f"{_STRATEGIES}/test_local_steps.py": "distributed.copy_every_n_syncs",
    f"{_STRATEGIES}/test_parameter_server.py": "distributed.servers",
    f"{_STRATEGIES}/test_pipeline.py": "distributed.schedule",
    f"{_STRATEGIES}/test_recovery.py": "distributed.copies",
    "runtime/worker/startup/test_kernels.py": "resources.deterministic_kernels",
    "runtime/workspace/isolation/test_jobs.py": "secrets resources.memory_bytes resources.cpus",
    "runtime/workspace/workdir/test_one_node.py": "keep",
    "stacks/test_own_stack.py": "environment python",
}  # fmt: skip
"""Tests by their paths, with fields that leave a calm job's result as it is or that need a setup of their own."""
