"""The programs, each with its command line."""

from __future__ import annotations

import json
import shlex
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.programs import llama_factory, samples

STEPS, SAVE_EVERY = 8, 4
SMOL = "HuggingFaceTB/SmolLM2-135M-Instruct"
GPT = "distilbert/distilgpt2"
MINI = "sentence-transformers/all-MiniLM-L6-v2"

_TRAINER = f"""
    --output_dir out --use_cpu --bf16 false --report_to tensorboard --disable_tqdm true --logging_steps 1
    --max_steps {STEPS} --save_steps {SAVE_EVERY} --eval_strategy steps --eval_steps {SAVE_EVERY}
    --per_device_train_batch_size 2 --per_device_eval_batch_size 2 --learning_rate 1e-4"""
_LIGHTNING = f"""
    --seed_everything 1 --trainer.accelerator cpu --trainer.strategy ddp --trainer.devices {{ranks_per_node}}
    --trainer.num_nodes {{nodes}} --trainer.default_root_dir out --trainer.max_steps {STEPS} --trainer.log_every_n_steps 1
    --trainer.enable_progress_bar false --trainer.callbacks ModelCheckpoint
    --trainer.callbacks.every_n_train_steps {SAVE_EVERY} --trainer.callbacks.save_top_k -1"""
_ONE_LAYER = """--model_init_kwargs '{{"n_layer": 1}}' --optim adafactor"""
"""Keeps the checkpoints of GPT-2 small."""
_WORDS = f"--model.vocab_size {samples.VOCABULARY}"


class Program(NamedTuple):
    """A command that reads the folder ``data`` and writes the folder ``out``."""

    command: str
    write_data: Callable[[Path], None]
    model: str | None = None
    """Its pretrained model's name on the Hub."""
    variables: tuple[tuple[str, str], ...] = ()
    own_launcher: str = ""
    """For a tool that starts torchrun itself: how its users run ``{command}`` on ``{ranks}`` ranks."""
    install: Callable[[], None] = lambda: None
    flaws: tuple[str, ...] = ()
    """The kinds of the warnings that are true of it."""

    def arguments(self, *, nodes: int, ranks_per_node: int) -> list[str]:
        """Return what follows ``python`` or ``torchrun``, or the whole command of a tool."""
        return shlex.split(self.command.format(nodes=nodes, ranks_per_node=ranks_per_node))


def _trl(script: str, model: str, row: Callable[..., samples.Row], more: str) -> Program:
    command = f"-m trl.scripts.{script} --model_name_or_path {model} --dataset_name data"
    return Program(f"{command} {_TRAINER} {more}", partial(samples.write_rows, row), model)


def _trl_command(script: str, row: Callable[..., samples.Row], more: str) -> Program:
    program = _trl(script, GPT, row, more)
    return program._replace(
        command=program.command.replace("-m trl.scripts.", "trl "),
        own_launcher="{command} --nproc_per_node {ranks} --standalone --local_addr 127.0.0.1",
    )


def _llama_factory(stage: str, row: Callable[..., samples.Row]) -> Program:
    return Program(
        f"""llamafactory-cli train llama_factory.yaml stage={stage} model_name_or_path={GPT}
        max_steps={STEPS} save_steps={SAVE_EVERY} eval_steps={SAVE_EVERY}""",
        partial(samples.write_described_rows, row),
        GPT,
        variables=llama_factory.VARIABLES,
        own_launcher="env FORCE_TORCHRUN=1 NPROC_PER_NODE={ranks} {command}",
        install=llama_factory.install,
    )


def _encoder(kind: str, more: str = "") -> Program:
    command = f"encoders.py {kind} {MINI} {_TRAINER} {more}"
    return Program(command, partial(samples.write_rows, samples.pair), MINI)


def _demo(model: str, more: str) -> Program:
    command = f"lightning_cli.py fit --model lightning.pytorch.demos.{model} {_LIGHTNING} {more}"
    return Program(command, samples.write_corpus)


PROGRAMS = {
    "trl-sft-lora": _trl(
        "sft", SMOL, samples.chat, "--use_peft --dtype float32 --gradient_checkpointing false"
    ),
    "trl-sft-streaming": _trl(
        "sft", GPT, samples.text, f"{_ONE_LAYER} --use_peft --dataset_streaming"
    ),
    "trl-dpo": _trl_command("dpo", samples.preference, _ONE_LAYER),
    # Completions serve three steps, so both failures come between two generations.
    "trl-grpo": _trl_command(
        "grpo",
        samples.prompt,
        f"""{_ONE_LAYER} --reward_funcs rewards.brevity --num_generations 2 --max_completion_length 4
        --num_iterations 3 --beta 0.1""",
    ),
    "trl-kto": _trl("kto", GPT, samples.judgement, f"{_ONE_LAYER} --use_peft"),
    "trl-reward": _trl(
        "reward",
        MINI,
        samples.preference,
        """--eos_token [SEP] --model_init_kwargs '{{"num_hidden_layers": 2}}'""",
    ),
    "llamafactory-sft": _llama_factory("sft", samples.instruction),
    "llamafactory-dpo": _llama_factory("dpo", samples.preference),
    "sentence-transformer": _encoder("dense", "--batch_sampler no_duplicates"),
    # Without this option it fails in a backward pass, also under torchrun.
    "cross-encoder": _encoder("cross", "--ddp_find_unused_parameters false"),
    "sparse-encoder": _encoder("sparse"),
    "lightning-transformer": _demo("LightningTransformer", _WORDS),
    "lightning-lstm": _demo(
        "LightningLSTM",
        f"{_WORDS} --trainer.use_distributed_sampler false --trainer.gradient_clip_val 0.25",
    )._replace(flaws=("same_batches",)),  # its sampler ignores the rank
    "lightning-boring": _demo(
        "BoringModel",
        """--data lightning.pytorch.demos.BoringDataModule --trainer.limit_train_batches 3
        --trainer.logger CSVLogger --trainer.logger.save_dir out --trainer.callbacks+ LearningRateMonitor""",
    ),
}


_PACKAGES = Path(sys.prefix) / "sharding"
"""``make test-slow`` installs DeepSpeed and torchtitan there. Transformers would import the first in all other tests."""


def _sharded(program: Program, *, needs_packages: bool = False) -> Program:
    variables = {
        "PYTHONPATH": str(_PACKAGES),
        "DS_ACCELERATOR": "cpu",
        "ACCELERATE_USE_CPU": "false",
    }
    return program._replace(
        command=f"on_cpu.py {program.command}",
        variables=(*variables.items(),) if needs_packages else (),
    )


def _zero(stage: int) -> Program:
    config = (
        json.dumps(
            {
                "zero_optimization": {
                    "stage": stage,
                    "stage3_gather_16bit_weights_on_model_save": True,
                },
                "train_micro_batch_size_per_gpu": "auto",
                "gradient_accumulation_steps": "auto",
                "gradient_clipping": "auto",
            }
        )
        .replace("{", "{{")
        .replace("}", "}}")
    )
    program = _trl("sft", GPT, samples.text, f"{_SMALL_GPT} --deepspeed '{config}'")
    return _sharded(
        program._replace(command=program.command.replace("--use_cpu", "")), needs_packages=True
    )


def _fsdp(model: str, row: Callable[..., samples.Row], version: int, more: str) -> Program:
    config = f"""'{{{{"version": {version}, "sync_module_states": false, "state_dict_type": "SHARDED_STATE_DICT"}}}}'"""
    return _sharded(_trl("sft", model, row, f"--fsdp --fsdp_config {config} {more}"))


def _lightning(strategy: str) -> Program:
    chosen = f"""'{{{{"class_path": "{strategy}"}}}}'"""
    program = _demo("LightningTransformer", f"{_WORDS} --trainer.strategy {chosen}")
    command = program.command.replace("lightning.pytorch.demos.", "sharded_demos.")
    return _sharded(program._replace(command=command))


_SMALL_GPT = """--model_init_kwargs '{{"n_layer": 1}}' --gradient_checkpointing false"""
_TORCHTITAN = f"""
    -m torchtitan.train --job.dump_folder out --model.name llama3 --model.flavor debugmodel --model.hf_assets_path data/tokenizer
    --training.dataset c4_test --training.dataset_path data/texts --training.local_batch_size 2 --training.seq_len 32
    --training.steps {STEPS} --training.mixed_precision_param float32 --lr_scheduler.warmup_steps 2 --debug.seed 1 --metrics.log_freq 1
    --optimizer.implementation foreach --checkpoint.enable --checkpoint.interval {SAVE_EVERY} --checkpoint.no-last-save-model-only"""

SHARDED = {
    "trainer-fsdp2-lora": _fsdp(
        SMOL, samples.chat, 2, "--use_peft --dtype float32 --gradient_checkpointing false"
    ),
    "trainer-fsdp2": _fsdp(GPT, samples.text, 2, _SMALL_GPT),
    "trainer-fsdp1": _fsdp(GPT, samples.text, 1, _SMALL_GPT),
    "trainer-zero2": _zero(2),
    "trainer-zero3": _zero(3),
    "steps-zero1": _sharded(
        Program("deepspeed_loop.py", samples.write_corpus), needs_packages=True
    ),
    "accelerate-fsdp2": _sharded(Program("accelerate_loop.py", samples.write_corpus)),
    "lightning-fsdp2": _lightning("sharded_demos.FSDP2"),
    "lightning-fsdp1": _lightning("sharded_demos.FSDPOnCPU"),
    "torchtitan": _sharded(Program(_TORCHTITAN, samples.write_texts), needs_packages=True),
}
"""These take all ranks back to a memory snapshot."""


class Resized(NamedTuple):
    """A program that goes on with other numbers of ranks."""

    program: Program
    options: str = "--in-place"
    """The options of ``distroml-run``."""
    keeps_weights: bool = True
    """Whether it ends with the weights of an unbroken run, since it keeps its samples and has no dropout."""
    rows_per_sample: int = 1


def _tiny(script: str, row: Callable[..., samples.Row], more: str = "") -> Program:
    return Program(
        f"""-m trl.scripts.{script} --model_name_or_path data/model --dataset_name data/texts --output_dir out --use_cpu
        --bf16 false --dtype float32 --gradient_checkpointing false --report_to none --disable_tqdm true --logging_steps 1
        --num_train_epochs 3 --save_steps 5 --per_device_train_batch_size 3 --learning_rate 1e-3 --warmup_steps 2 {more}""",
        partial(samples.write_tiny_task, row),
    )


_FSDP2 = """--fsdp --fsdp_config '{{"version": 2, "sync_module_states": false, "state_dict_type": "SHARDED_STATE_DICT"}}'"""
_BY_EPOCHS = "--trainer.max_steps -1 --trainer.accumulate_grad_batches 3"

RESIZED = {
    "trl-dpo": Resized(_tiny("dpo", samples.preference), rows_per_sample=2),
    "trl-sft-fsdp2": Resized(_sharded(_tiny("sft", samples.text, _FSDP2))),
    "lightning-transformer": Resized(
        _demo("LightningTransformer", f"{_WORDS} {_BY_EPOCHS} --trainer.max_epochs 3"),
        keeps_weights=False,
    ),
    # Without this limit, the last step of an epoch would be short, and weighted by the number of ranks.
    "lightning-boring": Resized(
        _demo(
            "BoringModel",
            f"{_BY_EPOCHS} --trainer.max_epochs 4 --trainer.limit_train_batches 15 --trainer.limit_val_batches 2",
        )
    ),
}
