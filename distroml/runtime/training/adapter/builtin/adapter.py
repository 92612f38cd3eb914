"""The adapter behind ``spec.model`` and ``spec.dataset``, and the import of a user's own adapter."""

from __future__ import annotations

import importlib
import math
import sys
from collections.abc import Callable, Sequence
from itertools import cycle
from typing import Any

from torch import nn

from distroml.common.missing_packages import install_hint
from distroml.errors import InvalidSpec
from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.control.worker_side.user_code import note_loaded
from distroml.runtime.training.adapter.base import FrameworkAdapter, overrides
from distroml.runtime.training.adapter.builtin.models import CNN, MLP, Transformer
from distroml.runtime.training.adapter.builtin.registered import read_by_built_in
from distroml.runtime.training.adapter.job_data import pinned_dataset, transformed
from distroml.runtime.training.batches import builtin
from distroml.runtime.training.batches.indexed import Dataset
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.dist import Dist
from distroml.spec import DATASET_OPTIONS, MODEL_OPTIONS, JobSpec, option_value
from distroml.spec.datasets import is_built_in
from distroml.spec.frameworks.arrays import ADAPTERS

_MODELS: dict[str, Callable[..., nn.Module]] = {
    "mlp": MLP,
    "cnn": CNN,
    "transformer": Transformer,
}
_DATASETS: dict[str, Callable[..., tuple[Dataset, Dataset]]] = {
    "synthetic": builtin.synthetic,
    "digits": builtin.digits,
    "text": builtin.text,
}
_TRANSFORMER_PLAN = {
    "tokens": "embedding",
    "blocks.*.qkv": "colwise",
    "blocks.*.project": "rowwise",
    "blocks.*.mlp.0": "colwise",
    "blocks.*.mlp.2": "rowwise",
    "head": "colwise",
}


class BuiltinAdapter(FrameworkAdapter):
    """The adapter that trains a built-in model (``spec.model``) on a built-in dataset (``spec.dataset``)."""

    _parts: tuple[Dataset, Dataset] | None = None

    def build_model(self, spec: JobSpec) -> nn.Module:
        options = _options(spec, "model")
        if spec.dataset == "text":
            options["vocabulary"] = builtin.BYTE_VALUES
        else:
            options["inputs"], options["classes"] = _shape(spec)
        return _MODELS[spec.model](**options)

    def build_dataset(self, spec: JobSpec) -> Dataset:
        return self._split(spec)[0]

    def build_holdout(self, spec: JobSpec) -> Dataset | None:
        return self._split(spec)[1]

    def pipeline_layers(self, model: nn.Module) -> Sequence[nn.Module] | None:
        if isinstance(model, MLP | CNN | Transformer):
            return model.layers()
        return super().pipeline_layers(model)

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        if isinstance(model, Transformer):
            return dict(_TRANSFORMER_PLAN)
        # A colwise/rowwise pair needs only one all-reduce. The last layer has too few outputs to shard by column.
        names = [name for name, module in model.named_modules() if isinstance(module, nn.Linear)]
        return dict(zip(names, cycle(("colwise", "rowwise")))) | {names[-1]: "rowwise"}

    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
        metrics = super().evaluate(state, dist)
        if metrics and self._predicts_tokens():
            metrics.pop("accuracy", None)
            metrics["perplexity"] = math.exp(min(metrics["eval_loss"], 700.0))
        return metrics

    def _predicts_tokens(self) -> bool:
        return self.spec.dataset == "text"

    def _split(self, spec: JobSpec) -> tuple[Dataset, Dataset]:
        if self._parts is None:
            options = _options(spec, "dataset")
            if spec.dataset == "text":
                options["context"] = option_value(spec, "model", "context")
            self._parts = _DATASETS[str(spec.dataset)](**options)
        return self._parts


class RegisteredAdapter(BuiltinAdapter):
    """The adapter that trains a built-in model on registered datasets, sizing the model to fit the data."""

    def init_distributed(self, plan: WorkerPlan) -> None:
        dataset = transformed(pinned_dataset(plan), plan.spec)
        self._data, self._arguments = read_by_built_in(dataset, plan.spec)

    def build_model(self, spec: JobSpec) -> nn.Module:
        return _MODELS[spec.model](**_options(spec, "model") | self._arguments)

    def build_dataset(self, spec: JobSpec) -> Dataset:
        return self._data

    def build_holdout(self, spec: JobSpec) -> None:
        """Return None, because the held-out dataset comes from ``dataset_options.evaluate_on``."""

    def _predicts_tokens(self) -> bool:
        return self.spec.model == "transformer"


def load_adapter(spec: JobSpec, *, has_datasets: bool = False) -> FrameworkAdapter:
    """Create a job's adapter: the class that ``spec.entrypoint`` names, or else a built-in adapter.

    Args:
        has_datasets: whether the job has pinned registered datasets.

    Raises:
        InvalidSpec: the entrypoint's module, its class or a required method is missing.
    """
    before = frozenset(sys.modules if spec.entrypoint else ())  # copies many pages after a fork
    adapter_class: type[FrameworkAdapter] = RegisteredAdapter if has_datasets else BuiltinAdapter
    if spec.entrypoint is not None:
        adapter_class = _user_class(spec.entrypoint, spec.code)
        _check_methods(adapter_class, spec, has_datasets=has_datasets)
    note_loaded(spec.entrypoint and spec.entrypoint.partition(":")[0], before)
    adapter = adapter_class()
    adapter.spec = spec
    return adapter


def entry_object(entrypoint: str, code: str | None) -> object:
    """Import and return the object that a ``module:name`` entrypoint refers to.

    Raises:
        InvalidSpec: the module, one of its imports or the object is missing.
    """
    module_name, _, class_name = entrypoint.partition(":")
    where = f"entrypoint '{entrypoint}'"
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        advice = (
            "It is not in the job's code either: submit the directory that contains it"
            if code
            else "Install it on every node, or upload it: distroml submit --code . JOB_FILE"
        )
        problem = (
            f"is not on this node's Python path. {advice}"
            if _within(module_name, error.name)
            else f"imports '{error.name}', which is not installed on this node{install_hint(error.name)}"
        )
        raise InvalidSpec(
            f"{where}: module '{module_name}' {problem}.", field="entrypoint"
        ) from error
    entry = getattr(module, class_name, None)
    if entry is None:
        raise InvalidSpec(
            f"{where}: module '{module_name}' has no '{class_name}'.", field="entrypoint"
        )
    return entry


def _user_class(entrypoint: str, code: str | None) -> type[FrameworkAdapter]:
    entry = entry_object(entrypoint, code)
    if isinstance(entry, type) and issubclass(entry, FrameworkAdapter):
        return entry
    where = f"entrypoint '{entrypoint}': '{entrypoint.partition(':')[2]}'"
    if (framework := str(getattr(entry, "framework", ""))) in ADAPTERS:
        raise InvalidSpec(
            f"{where} is derived from {ADAPTERS[framework]}. Add 'framework: {framework}' to the job.",
            field="framework",
        )
    raise InvalidSpec(
        f"{where} is not a class derived from distroml.FrameworkAdapter.", field="entrypoint"
    )


def _check_methods(kind: type[FrameworkAdapter], spec: JobSpec, *, has_datasets: bool) -> None:
    prefix = f"entrypoint '{spec.entrypoint}': class '{str(spec.entrypoint).partition(':')[2]}' must define"
    if not overrides(kind, "build_model"):
        raise InvalidSpec(f"{prefix} build_model.", field="entrypoint")
    if has_datasets or overrides(kind, "build_dataset", "build_dataloader"):
        return
    raise InvalidSpec(
        f"{prefix} build_dataset or build_dataloader. {without_dataset(spec)}", field="entrypoint"
    )


def without_dataset(spec: JobSpec) -> str:
    """Return the error hint for a job that has neither adapter data nor a registered dataset."""
    if is_built_in(spec.dataset):
        return "Or name a registered dataset in 'dataset'."
    return f"No dataset '{spec.dataset}' was registered in the project '{spec.project}' when the job was submitted; see 'distroml dataset ls'."


def _within(module_name: str, missing: str | None) -> bool:
    """Return whether ``missing`` is the module itself or one of its parent packages."""
    return missing is not None and f"{module_name}.".startswith(f"{missing}.")


def _options(spec: JobSpec, part: str) -> dict[str, Any]:
    table = MODEL_OPTIONS[spec.model] if part == "model" else DATASET_OPTIONS[str(spec.dataset)]
    return {
        name: type(option.default)(option_value(spec, part, name)) for name, option in table.items()
    }


def _shape(spec: JobSpec) -> tuple[int, int]:
    """Return the built-in dataset's number of input features and number of classes."""
    if spec.dataset == "digits":
        return 64, builtin.DIGITS_CLASSES
    options = _options(spec, "dataset")
    return options["features"], options["classes"]
