"""The adapter of ``framework: huggingface``.

The model is built on the meta device and loads its weights like ``init_from.file``, so under ``fsdp`` no worker ever
holds the whole model.
"""

from __future__ import annotations

import copy
import dataclasses
import math
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import transformers
from msgspec.structs import replace
from torch import Tensor, nn

from distroml.common.step_ranges import count, until
from distroml.errors import InvalidDataset
from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.datasets.order.permutation import Schedule
from distroml.runtime.datasets.reading import holdout
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.tasks.packing import Unfit
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.adapter.job_data import pinned_dataset, transformed
from distroml.runtime.training.batches.indexed import schedule_of
from distroml.runtime.training.batches.min_batch import least_samples
from distroml.runtime.training.batches.registered import Registered
from distroml.runtime.training.frameworks.huggingface import model as models
from distroml.runtime.training.frameworks.huggingface.interruption import checking_between_layers
from distroml.runtime.training.frameworks.huggingface.optimizers import optimization, schedule_free
from distroml.runtime.training.frameworks.huggingface.tasks import bad_samples, vocabulary
from distroml.runtime.training.frameworks.huggingface.tasks.base import (
    Batch,
    Sample,
    Task,
)
from distroml.runtime.training.frameworks.huggingface.tasks.causal import CausalTask
from distroml.runtime.training.frameworks.huggingface.tasks.classification import ClassificationTask
from distroml.runtime.training.frameworks.huggingface.tasks.masked import MaskedTask
from distroml.runtime.training.frameworks.huggingface.tasks.seq2seq import Seq2SeqTask
from distroml.runtime.training.frameworks.huggingface.tasks.tokenizer import load_tokenizer
from distroml.runtime.training.frameworks.huggingface.tasks.training_template import ChatCompanions
from distroml.runtime.training.frameworks.huggingface.weights import (
    frozen_base,
    progress,
    quantization,
    source,
)
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.initialization.initial_weights import (
    FirstWeights,
    first_weights_of,
)
from distroml.runtime.training.state.initialization.weights_file import new_in, untie
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.dist import Dist
from distroml.spec import InitFrom, JobSpec
from distroml.spec.datasets import dataset_text
from distroml.spec.frameworks.fine_tunes.fields import ARGS, refuse
from distroml.spec.frameworks.fine_tunes.schedule import total_steps
from distroml.spec.frameworks.huggingface_section import (
    CAUSAL,
    CLASSIFICATION,
    MASKED,
    SEQ2SEQ,
)
from distroml.spec.health import given_skips

_TASKS: Final[dict[str, type[Task]]] = {
    CAUSAL: CausalTask,
    MASKED: MaskedTask,
    SEQ2SEQ: Seq2SeqTask,
    CLASSIFICATION: ClassificationTask,
}
_MAX_EXPONENT: Final = 700.0
_EXACT_HEX_DIGITS: Final = 13
"""The number of hex digits that fit exactly in the float64 values that ranks exchange."""


class HuggingFaceAdapter(FrameworkAdapter):
    """Fine-tunes ``spec.huggingface.model`` on ``spec.dataset``."""

    _have_same_weights = True
    _has_told_of_waste = False
    _has_checked_base = False

    def init_distributed(self, plan: WorkerPlan) -> None:
        spec, section = self.spec, self.spec.huggingface
        assert section is not None  # the specification's checks require it
        self._section = section
        self.evaluation_batch = section.args.per_device_eval_batch_size
        self._source = pretrained = source.fetch(section)
        if pretrained.commit:
            say(f"huggingface: {section.model} at revision {pretrained.commit}")
        self.spec = replace(spec, init_from=spec.init_from or InitFrom(file=str(pretrained.folder)))
        config = models.load_config(section, pretrained.folder)
        stored = models.stored_quantization(config)
        self._quantization = quantization.config_for(spec, section, stored)
        tokenizer, self._added_tokens = load_tokenizer(section, pretrained.folder)
        if self._added_tokens:
            vocabulary.make_room(config, tokenizer)
        self.companions = ChatCompanions(section, pretrained, tokenizer)
        self._dataset = dataset = transformed(pinned_dataset(plan), spec)
        self._training_data, self._held_out = _split(dataset, section.args.val_set_size)
        with bad_samples.naming_samples(dataset):
            self._task = task = _TASKS[section.task](spec, config, self.companions, dataset)
            self._stop_tokens = task.stop_tokens(bad_samples.first_useful_sample(task, dataset))
        self._coming_steps = slice(plan.join.steps_done if plan.join else 0, None)

    @contextmanager
    def _naming_the_dataset(self) -> Iterator[None]:
        try:
            yield
        except Unfit as error:
            held_out = self.spec.dataset_options.get("evaluate_on")
            names = dataset_text(self.spec.dataset) + (f" or {held_out}" if held_out else "")
            raise InvalidDataset(f"A sample of {names} {error}.") from None

    # --- data --------------------------------------------------------------------------------------------------

    def build_dataset(self, spec: JobSpec) -> Registered:
        return bad_samples.TaskData(self._training_data, collate=self.collate, task=self._task)

    def build_holdout(self, spec: JobSpec) -> Registered | None:
        if self._held_out is None:
            return None
        return dataclasses.replace(self.build_dataset(spec), dataset=self._held_out)

    def collate(self, samples: list[Sample]) -> Batch:
        task = self._task
        with self._naming_the_dataset():
            rows = [row for sample in samples for row in task.rows(sample)]
            if not (self._has_told_of_waste or all(map(task.has_target, rows))):
                self._has_told_of_waste = True
                say(
                    f"huggingface: some samples have nothing to learn within their first {task.max_length:,} tokens, and add "
                    f"nothing to the loss. {ARGS}.max_length sets that limit."
                )
            return task.joined(rows)

    # --- the model ---------------------------------------------------------------------------------------------

    def build_model(self, spec: JobSpec) -> nn.Module:
        self._report_reading(lambda first: first.derived is None)  # until new_state ends
        section, args, folder = self._section, self._section.args, self._source.folder
        model = models.model_to_train(
            section, self._task.config, is_deterministic=spec.resources.deterministic_kernels
        )
        extended = vocabulary.extend_when_loaded(model) if self._added_tokens else []
        untie(model, str(folder))  # before a LoRA is added, and also for init_from.job
        models.declare_pad_token(section, model, self.companions.tokenizer.pad_token_id)
        config, generation, lora = copy.deepcopy(model.config), self._generation_config(model), None
        if hasattr(text := model.config.get_text_config(), "use_cache"):
            text.use_cache = False
        if args.activation_checkpointing or args.gradient_checkpointing:
            if not model.supports_gradient_checkpointing:
                raise source.refusal(section, f"does not support {ARGS}.activation_checkpointing")
            models.enable_checkpointing(model)
        files = {} if self._quantization is None else self._quantize(model)
        if section.lora is not None:
            new = [*new_in(model, str(folder)), *extended]
            model = models.with_lora(model, models.lora_config(section, section.lora, model, new))
            models.check_targets(section.lora, model)
            lora = copy.deepcopy(model.active_peft_config)
            lora.base_model_name_or_path, lora.revision = section.model, self._source.commit
            lora.inference_mode = True
        if stored := models.stored_quantization(self._task.config):
            config.quantization_config = stored  # an adapter's base is loaded with this config
        is_part = type(config) is not type(self._task.config)
        self.companions.record(config, generation, lora, files, is_part=is_part)
        self._least_samples = least_samples(model)
        built: nn.Module = model.train()
        return built

    def _quantize(self, model: nn.Module) -> dict[str, bytes]:
        """Give the model its quantized layers, and return the file that describes them."""
        section, config, chosen = self._section, self._quantization, None
        if not models.stored_quantization(self._task.config):
            scratch = models.empty_model(section, self._task.config)
            chosen = quantization.chosen_by_transformers(scratch, config)
        is_trained = partial(models.is_trained_whole, section)
        contents = quantization.quantize(model, config, self._source.folder, chosen, is_trained)
        return {quantization.CONFIG_FILE: contents}

    def _report_reading(self, lasts: Callable[[FirstWeights], bool]) -> None:
        # Weakly, since a worker that builds its model again first frees this one.
        own = weakref.ref(self)

        def is_reading() -> bool:
            return (adapter := own()) is not None and lasts(first_weights_of(adapter))

        if is_reading():
            progress.report_while(is_reading, self._section.model)

    def _generation_config(self, model: Any) -> Any:
        """Return the pretrained generation config, extended with the stop tokens that the job trains on."""
        if not model.can_generate():
            return None
        kind, folder = transformers.GenerationConfig, self._source.folder
        is_saved = (folder / "generation_config.json").exists()
        generation = (
            kind.from_pretrained(folder) if is_saved else copy.deepcopy(model.generation_config)
        )
        own = generation.eos_token_id
        ends = [] if own is None else [own] if isinstance(own, int) else list(own)
        if added := [token for token in dict.fromkeys(self._stop_tokens) if token not in ends]:
            generation.eos_token_id = [*ends, *added]
        if generation.pad_token_id is None or self._section.args.pad_token:
            generation.pad_token_id = self.companions.tokenizer.pad_token_id
        generation._from_model_config = False
        return generation

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return models.tensor_plan(self._section, model)

    def build_optimizer(self, spec: JobSpec, model: nn.Module) -> Any:
        return optimization.optimizer_for(model, spec.hyperparameters, self._section.args)

    def build_scheduler(self, spec: JobSpec, optimizer: Any) -> Any:
        _, steps = self._epoch_and_steps(spec)
        return optimization.schedule_for(optimizer, self._section.args, steps)

    def _epoch_and_steps(self, spec: JobSpec) -> tuple[Schedule, int]:
        hyperparameters = spec.hyperparameters
        epoch = schedule_of(
            len(self._training_data),
            hyperparameters.batch_size,
            hyperparameters.drop_last,
            self._least_samples,
        )
        steps = total_steps(spec, epoch.batches_per_epoch)
        assert steps is not None
        return epoch, steps

    # --- steps -------------------------------------------------------------------------------------------------

    def set_up(self, dist: Dist) -> None:
        if arithmetic_flags.checks_samples_first() and dist.group.generation == 1:
            self._check_samples(dist)
        # ``first.model`` is replaced by an empty module once the run has its state.
        self._report_reading(lambda first: type(first.model) is not nn.Module)
        own = [int(self._source.weights_sha256[:_EXACT_HEX_DIGITS], 16)]
        self._have_same_weights = all(digest == own for digest in dist.all_gather(own))
        if self._section.lora is not None and dist.rank == 0 and not self._has_checked_base:
            self._check_base_of_job()

    def _check_samples(self, dist: Dist) -> None:
        preflight = bad_samples.Preflight(self._task, self.spec, dist)
        if isinstance(self.holdout, Registered):
            preflight.check_held_out(self.holdout.dataset)
        epoch, steps = self._epoch_and_steps(self.spec)
        preflight.check_steps(self._training_data, epoch, range(steps)[self._coming_steps])
        dist.group.wait_for_slowest()

    def _check_base_of_job(self) -> None:
        """Raise if the frozen weights from ``init_from.weights_only`` differ from this job's base model.

        The weights are compared directly, because they arrive without the ``Companions`` that identify their base.
        """
        first = first_weights_of(self)
        if first.of_job is None:
            return
        model, folder = first.model, self._source.folder
        frozen = frozen_base.frozen_names(model)
        if name := frozen_base.first_difference(model, frozen, first.of_job(model), folder):
            advice = (
                "Restore its folder"
                if self._section.is_folder
                else "Set huggingface.revision to the commit in that job's log"
            )
            raise source.refusal(
                self._section,
                f"has other weights than the job of init_from, first in {name}, so the adapter would be wrong for it. "
                f"{advice} and keep lora.bias, or export that job with --merge and name the result in {source.FIELD}",
            )
        self._has_checked_base = True

    def train_step(
        self, state: TrainState, batch: Batch, dist: Dist
    ) -> tuple[TrainState, dict[str, Any]]:
        # Later the weights come from the state, whatever has become of the files.
        if not self._have_same_weights and self._is_untrained(state):
            raise source.refusal(
                self._section,
                "has other weights on some nodes. Set huggingface.revision, or copy its folder again",
            )
        # The other strategies have hooks or loops of their own.
        if self.spec.distributed.kind != "data_parallel":
            return super().train_step(state, batch, dist)
        with checking_between_layers(state.model, dist.check_generation):
            return super().train_step(state, batch, dist)

    def _is_untrained(self, state: TrainState) -> bool:
        return count(until(given_skips(self.spec), state.step)) == state.step

    def forward(self, module: nn.Module, batch: Batch) -> Any:
        if self.companions.problem is not None:
            raise self.companions.problem
        return self._task.forward(module, batch)

    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        return self._task.loss(outputs, batch)

    def loss_count(self, batch: Batch) -> Tensor | float:
        return self._task.count(batch)

    def measure(self, outputs: Any, batch: Batch) -> dict[str, Tensor]:
        return self._task.measure(outputs, batch)

    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
        with schedule_free.averaged_weights(state.optimizer):
            metrics = super().evaluate(state, dist)
        if metrics and self._task.predicts_tokens:
            metrics["perplexity"] = math.exp(min(metrics["eval_loss"], _MAX_EXPONENT))
        return metrics


def _split(dataset: Dataset, size: float) -> tuple[Dataset, Dataset | None]:
    """Return the samples to train on, and those that ``val_set_size`` holds out."""
    if not size:
        return dataset, None
    try:
        trained, held = holdout.split(dataset, size)
    except InvalidDataset as error:
        refuse(f"{ARGS}.val_set_size", f"is too large. {error.detail} Lower it")
    say(f"huggingface: {len(held):,} samples are held out, and {len(trained):,} are trained on")
    return trained, held
