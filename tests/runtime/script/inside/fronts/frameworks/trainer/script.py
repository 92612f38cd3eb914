"""A Trainer script that knows nothing of recovery. Its argument is JSON: the ``features`` to use, and training arguments.

Each rank writes what it ends with into ``result-RANK.pt``.
"""

import functools
import json
import os
import random
import shutil
import sys

import torch
import transformers
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import (
    DataCollatorForLanguageModeling,
    EarlyStoppingCallback,
    LlamaConfig,
    LlamaForCausalLM,
    PreTrainedTokenizerFast,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)
from transformers.trainer_utils import get_last_checkpoint

from tests.runtime.script.inside.restore.replay.traps import hidden_draws, trap

torch.multiprocessing.set_start_method("fork", force=True)  # the script has no main guard

WORDS, SAMPLES, HELD_OUT = 32, 36, 10
"""Two ranks have nine batches each, so with an accumulation of two, an epoch has five steps, and its last one is short."""

options = json.loads(sys.argv[1])
features = options.pop("features", [])
options = {
    "output_dir": "out",
    "use_cpu": True,
    "bf16": False,
    "num_train_epochs": 3,
    "per_device_train_batch_size": 2,
    "per_device_eval_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "learning_rate": 0.01,
    "warmup_steps": 2,
    "logging_steps": 2,
    "eval_strategy": "steps",
    "eval_steps": 4,
    "save_steps": 4,
    "save_total_limit": 2,
    "report_to": "none",
    "disable_tqdm": True,
} | options
if hasattr(TrainingArguments, "group_by_length"):  # as older releases spell it
    options["group_by_length"] = options.pop("train_sampling_strategy", "") == "group_by_length"
if hasattr(TrainingArguments, "logging_dir"):
    options["logging_dir"] = "logs"  # by default it has the time in it
if transformers.__version__.startswith("4."):
    # Without these it cannot resume on several CPUs, nor train a LoRA with TRL's checkpointing, also under torchrun.
    os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
    options["gradient_checkpointing_kwargs"] = {"use_reentrant": False}
losses_computed = 0


class Traps(TrainerCallback):
    """Places at which a test may kill."""

    def on_train_begin(self, args, state, control, optimizer, **_):
        optimizer.optimizer.register_state_dict_pre_hook(lambda _: self.in_save(state))

    def in_save(self, state):
        frame = sys._getframe()
        while frame := frame.f_back:
            if frame.f_code.co_name == "_save_checkpoint":
                trap(f"save {state.global_step}")

    def on_substep_end(self, args, state, control, **_):
        trap(f"substep {state.global_step}")

    def on_prediction_step(self, args, state, control, **_):
        trap(f"evaluation {state.global_step}")

    def on_save(self, args, state, control, **_):
        trap(f"saved {state.global_step}")

    def on_epoch_end(self, args, state, control, **_):
        trap(f"epoch {state.global_step}")

    def on_train_end(self, args, state, control, **_):
        trap("trained")


class Averaging(TrainerCallback):
    """Keeps an average of the weights, which matters only at the very end."""

    def on_train_begin(self, args, state, control, model, **_):
        self.average = [one.detach().clone() for one in model.parameters()]

    def on_step_end(self, args, state, control, model, **_):
        for mean, one in zip(self.average, model.parameters(), strict=True):
            mean.data.lerp_(one.detach(), 0.1)

    def on_train_end(self, args, state, control, model, **_):
        for mean, one in zip(self.average, model.parameters(), strict=True):
            one.data.copy_(mean)


class Hidden(TrainerCallback):
    """Has state that cannot be seen, and changes one weight by it: just before a save, or at the very end."""

    def __init__(self):
        self.draw = hidden_draws()

    def on_step_end(self, args, state, control, model, **_):
        drawn = self.draw()
        if state.global_step == 8 and "late before a save" in features:
            model.lm_head.weight.data[1, 1] += drawn

    def on_train_end(self, args, state, control, model, **_):
        if "late at the end" in features:
            model.lm_head.weight.data[1, 1] += self.draw()


class OwnLoss(Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        global losses_computed
        if "hidden states" in features:
            outputs = model(**inputs, output_hidden_states=True)
            loss = outputs.loss + outputs.hidden_states[-2].square().mean()
            return (loss, {"logits": outputs.logits}) if return_outputs else loss
        loss, outputs = super().compute_loss(model, inputs, True, num_items_in_batch)
        if model.training:
            losses_computed += 1
            self.log({"own_loss": loss.item()})
            loss = loss * (1 + (losses_computed > 20))
            if "state in a library" in features:
                loss = loss * (1 + calls.cache_info().hits / 10 + calls())
        return (loss, outputs) if return_outputs else loss


@functools.cache
def calls():
    return 0


class OwnLoop(Trainer):
    def get_batch_samples(self, *arguments):
        return super().get_batch_samples(*arguments)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        """Its last batch is incomplete."""
        for at in torch.randperm(len(rows))[:21].tolist():
            yield {"input_ids": rows[at]["input_ids"][:5].roll(int(torch.randint(5, ())))}


def streaming_dataset():
    from datasets import Dataset

    table = Dataset.from_dict({"input_ids": [row["input_ids"][:5].tolist() for row in rows[:24]]})
    return table.to_iterable_dataset(4).shuffle(1, buffer_size=5).with_format("torch")


class Curriculum:
    """Shortens the samples from its twentieth batch on."""

    batches = 0

    def __call__(self, samples):
        self.batches += 1
        return collate(
            [{"input_ids": one["input_ids"][: 3 if self.batches > 20 else None]} for one in samples]
        )


def collate(samples):
    ids = torch.nn.utils.rnn.pad_sequence([one["input_ids"] for one in samples], batch_first=True)
    return {"input_ids": ids, "labels": ids.masked_fill(ids == 0, -100), "attention_mask": ids != 0}


def tokenizer():
    vocabulary = ["<pad>", "<end>", "<mask>", *map(str, range(3, WORDS))]
    words = Tokenizer(
        models.WordLevel({word: n for n, word in enumerate(vocabulary)}, unk_token="<pad>")
    )
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return PreTrainedTokenizerFast(
        tokenizer_object=words, pad_token="<pad>", eos_token="<end>", mask_token="<mask>"
    )


def plain_trainer():
    kind = OwnLoop if "own loop" in features else OwnLoss if "own loss" in features else Trainer
    collator = Curriculum() if "curriculum" in features else collate
    if "masking" in features:
        collator = DataCollatorForLanguageModeling(tokenizer(), mlm_probability=0.6, seed=1)
    samples = Stream() if "stream" in features else rows[HELD_OUT:]
    if "streaming dataset" in features:
        samples = streaming_dataset()
    return kind(model, TrainingArguments(**options), collator, samples, rows[:HELD_OUT])


def noisy_reward(completion_ids, trainer_state, **_):
    trap(f"reward {trainer_state.global_step}")
    chance = random.SystemRandom() if "a judge that varies" in features else random
    return [sum(ids) / WORDS + chance.random() for ids in completion_ids]


def trl_trainer():
    import trl
    from datasets import Dataset
    from peft import LoraConfig

    texts = [" ".join(map(str, row["input_ids"].tolist())) + " " for row in rows]
    more = {"processing_class": tokenizer()}
    if "num_generations" in options:  # Transformers 4 would pass token types to generate()
        more["processing_class"].model_input_names = ["input_ids", "attention_mask"]
    if "lora" in features:
        more["peft_config"] = LoraConfig(r=2, lora_dropout=0.1, task_type="CAUSAL_LM")
    if "sft" in features:
        kind, arguments, columns = trl.SFTTrainer, trl.SFTConfig(**options), {"text": texts}
    elif "grpo" in features:
        kind, arguments, columns = trl.GRPOTrainer, trl.GRPOConfig(**options), {"prompt": texts}
        more["reward_funcs"] = [noisy_reward]
    elif "rloo" in features:
        kind, arguments, columns = trl.RLOOTrainer, trl.RLOOConfig(**options), {"prompt": texts}
        more["reward_funcs"] = [noisy_reward]
    else:
        kind, arguments = trl.DPOTrainer, trl.DPOConfig(**options)
        columns = {"prompt": texts, "chosen": texts[::-1], "rejected": texts[1:] + texts[:1]}
        more["ref_model"] = None if "lora" in features else LlamaForCausalLM(config)
    data = Dataset.from_dict(columns)
    train, held_out = data.select(range(HELD_OUT, len(data))), data.select(range(HELD_OUT))
    return kind(model, args=arguments, train_dataset=train, eval_dataset=held_out, **more)


set_seed(0)
sizes = {
    "hidden_size": 8,
    "intermediate_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
}
config = LlamaConfig(vocab_size=WORDS, attention_dropout=0.1, **sizes)
model = LlamaForCausalLM(config)
rows = [
    {"input_ids": torch.randint(3, WORDS, (int(n),))}
    for n in torch.randint(5, 12, (SAMPLES + HELD_OUT,))
]
trainer = trl_trainer() if {"sft", "dpo", "grpo", "rloo"} & {*features} else plain_trainer()
trainer.add_callback(Traps())
if "early stopping" in features:
    trainer.add_callback(EarlyStoppingCallback(3, early_stopping_threshold=100.0))
if "averaging" in features:
    trainer.add_callback(Averaging())
if any(one.startswith("late ") for one in features):
    trainer.add_callback(Hidden())

outputs = [trainer.evaluate()] if "evaluate first" in features else []
last = get_last_checkpoint("out") if "resume" in features and os.path.isdir("out") else None
outputs.append(trainer.train(resume_from_checkpoint=last).metrics)
if "train twice" in features:
    trainer.save_model("first")
    outputs.append(trainer.train().metrics)
if "tidy" in features:
    trainer.accelerator.wait_for_everyone()  # another rank may still be loading the best model
    if trainer.is_world_process_zero():
        shutil.rmtree("out")
if "masking" in features:
    outputs += [trainer.evaluate(), trainer.evaluate()]
trap("before the last evaluation")
outputs.append(trainer.evaluate())
trainer.save_model("final")
result = {
    "weights": trainer.model.state_dict(),
    "optimizer": trainer.optimizer.state_dict(),
    "scheduler": trainer.lr_scheduler.state_dict(),
    "steps": trainer.state.global_step,
    "arguments": trainer.args.to_json_string(),
    "outputs": outputs,
    "history": trainer.state.log_history if trainer.is_world_process_zero() else None,
}
torch.save(result, f"result-{trainer.args.process_index}.pt")
trap("finished")
