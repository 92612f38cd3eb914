"""The checks of ``framework: huggingface``, and the fields of a job that follow from its arguments. Pure.

The stored specification has both, in agreement, so that the rest of the system reads only its own fields.
"""

from __future__ import annotations

import calendar
import re
from collections.abc import Collection, Mapping
from functools import reduce
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn

import msgspec

from distroml.common.text.suggestions import MAX_SHOWN, meant
from distroml.errors import InvalidSpec
from distroml.spec.datasets import check_transform, held_out_of, is_built_in
from distroml.spec.frameworks.huggingface import (
    CAUSAL,
    CLASSIFICATION,
    MASKED,
    SEQ2SEQ,
    Arguments,
    HuggingFace,
)

if TYPE_CHECKING:
    from distroml.spec import JobSpec

ARGS: Final = "huggingface.args"
SINGLE, MULTI = "single_label_classification", "multi_label_classification"
REGRESSION: Final = "regression"

_HUB_NAME: Final = re.compile(r"(\w[\w.-]*/)?\w[\w.-]*\Z")
_OPTIMIZERS: Final = {"adamw_torch_fused": "adamw", "adamw_torch": "adamw", "sgd": "sgd"}
_WITHOUT_OPTIONS: Final = ("linear", "constant", "constant_with_warmup")
CHOICES: Final[dict[str, Collection[str]]] = {
    "task": (CAUSAL, MASKED, SEQ2SEQ, CLASSIFICATION),
    "dtype": ("float32", "bfloat16"),
    "problem_type": (SINGLE, MULTI, REGRESSION),
    "lora.bias": ("none", "all", "lora_only"),
    "args.optim": _OPTIMIZERS,
    "args.eval_strategy": ("no", "epoch", "steps"),
    "args.lr_scheduler_type": (
        *_WITHOUT_OPTIONS, "cosine", "cosine_with_restarts", "cosine_with_min_lr", "cosine_warmup_with_min_lr", "polynomial",
        "inverse_sqrt", "warmup_stable_decay",
    ),
}  # fmt: skip
_ONLY_FOR: Final = {
    CAUSAL: (
        "args.assistant_only_loss", "args.completion_only_loss", "args.chat_template_path", "args.eos_token", "chat_date",
    ),
    MASKED: ("args.mlm_probability",),
    SEQ2SEQ: ("args.source_prefix", "args.max_target_length"),
    CLASSIFICATION: ("labels", "problem_type"),
}  # fmt: skip
_DATASET_OPTIONS: Final = ("transform", "evaluate_on", "inputs", "targets")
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


class _Counterpart(NamedTuple):
    """A field of the job that an argument sets."""

    field: str
    argument: str
    value: Any
    """What the argument makes of the field; ``UNSET``: it is not written."""
    default: Any = msgspec.UNSET
    """The value where neither is written; ``UNSET``: the field's own default."""


def refuse_unsupported(document: Mapping[str, Any]) -> None:
    """Raises InvalidSpec for a well-known argument that a job does not have, and says what to do instead."""
    for path in ("", "args.", "lora."):
        section = _written(document, f"huggingface.{path}".rstrip("."))
        for name in section if isinstance(section, Mapping) else ():
            for pattern, instead in _INSTEAD.items():
                if re.fullmatch(pattern, f"{path}{name}"):
                    _refuse(f"huggingface.{path}{name}", f"is not supported: {instead}")


def with_arguments_applied(spec: JobSpec, document: Mapping[str, Any]) -> JobSpec:
    """``spec`` with the fields that its arguments, or their defaults, stand for.

    Args:
        document: what ``spec`` was decoded from; only that tells whether a field with its default value was chosen.

    Raises:
        InvalidSpec: an argument is out of range or contradicts a field; names both.
    """
    assert spec.huggingface is not None
    _check_choices(spec.huggingface)
    applied = spec
    for field, argument, value, default in _counterparts(spec, spec.huggingface):
        is_chosen, own = _is_chosen(spec, document, field), _at(spec, field)
        if value is not msgspec.UNSET and is_chosen and own != value:
            _refuse(
                f"{ARGS}.{argument}",
                f"makes {field} {value}, but that is {own}; leave one of the two out",
            )
        value = default if value is msgspec.UNSET and not is_chosen else value
        if value is not msgspec.UNSET:
            applied = _with(applied, field, value, f"{ARGS}.{argument}")
    return applied


def _counterparts(spec: JobSpec, section: HuggingFace) -> list[_Counterpart]:
    args, unset = section.args, msgspec.UNSET

    def given(name: str, make: Any = lambda value: value) -> tuple[str, Any]:
        value = getattr(args, name)
        return name, unset if value is None else make(value)

    if args.num_train_epochs is not None and not args.num_train_epochs.is_integer():
        _refuse(f"{ARGS}.num_train_epochs", "must be a whole number; for less, use max_steps")
    parts = args.gradient_accumulation_steps or spec.hyperparameters.accumulate
    passes = spec.resources.workers * parts
    rate = 2e-5 if section.task == CAUSAL else 5e-5
    rows: list[tuple[Any, ...]] = [
        ("hyperparameters.accumulate", *given("gradient_accumulation_steps")),
        ("hyperparameters.batch_size", *given("per_device_train_batch_size", lambda n: n * passes), 8 * passes),
        ("hyperparameters.epochs", *given("num_train_epochs", int), 3),
        ("hyperparameters.lr", *given("learning_rate"), rate),
        ("hyperparameters.optimizer", *given("optim", _OPTIMIZERS.get), "adamw"),
        ("hyperparameters.weight_decay", *given("weight_decay")),
        ("hyperparameters.clip_norm", *given("max_grad_norm", lambda norm: norm or None), 1.0),
        ("hyperparameters.drop_last", *given("dataloader_drop_last")),
        ("steps", *given("max_steps", lambda steps: None if steps == -1 else steps)),
        ("seed", *given("seed")),
        ("evaluate_every_n_steps", *given("eval_steps")),
        ("checkpointing.every_n_steps", *given("save_steps")),
        ("checkpointing.keep_last", *given("save_total_limit")),
        ("precision", *_precision(args, spec.precision)),
    ]  # fmt: skip
    return [_Counterpart(*row) for row in rows]


def _precision(args: Arguments, own: str) -> tuple[str, Any]:
    if args.bf16 and args.fp16:
        _refuse(f"{ARGS}.fp16", "and bf16 are both true; leave one of the two out")
    for name in ("bf16", "fp16"):
        if getattr(args, name):
            return name, name
    return own, "fp32" if getattr(args, own, None) is False else msgspec.UNSET


def _is_chosen(spec: JobSpec, document: Mapping[str, Any], field: str) -> bool:
    """A client may write all fields of a section. Then defaults are no choice, unless they are beside other hyperparameters."""
    parent, _, name = field.rpartition(".")
    section, written = _at(spec, parent), _written(document, parent) or {}
    if name not in written:
        return False
    is_filled_in = len(written) == len(section.__struct_fields__)
    if is_filled_in and parent == "hyperparameters":
        return bool(section != type(section)())
    return not is_filled_in or getattr(section, name) != getattr(type(section)(), name)


def _with(owner: Any, field: str, value: Any, argument: str) -> Any:
    name, _, rest = field.partition(".")
    if rest:
        value = _with(getattr(owner, name), rest, value, argument)
    else:
        try:
            msgspec.convert({name: value}, type(owner))
        except msgspec.ValidationError as error:
            expected = str(error).partition(" - at ")[0].replace("`", "").lower()
            _refuse(argument, f"makes {name} {value}: {expected}")
    return msgspec.structs.replace(owner, **{name: value})


def check_fine_tune(spec: JobSpec) -> None:
    """Raises InvalidSpec for what the job would ignore or cannot do."""
    section = spec.huggingface
    if section is None:
        _refuse("huggingface.model", "is missing: the model's name on the hub, or its folder")
    if spec.framework != "huggingface":
        _refuse("huggingface", f"needs 'framework: huggingface', not '{spec.framework}'")
    _check_choices(section)
    _check_model(spec, section)
    _check_task(section)
    _check_data(spec, section)
    _check_optimization(spec, section)
    _check_evaluation(spec, section.args)
    _check_strategy(spec, section)


def check_same_base(spec: JobSpec, origin: JobSpec) -> None:
    """Raises InvalidSpec if a LoRA would be trained on the frozen weights of ``origin``, and exported for other ones."""
    own, theirs = spec.huggingface, origin.huggingface
    if own is None or theirs is None or own.lora is None:
        return
    advice = (
        "To train a LoRA on a job's result, export that and name the folder in huggingface.model"
    )
    if theirs.lora is None:
        _refuse("huggingface.lora", f"cannot be added to the job of init_from. {advice}")
    # One of them may pin the commit that the other has found.
    revisions = {own.revision, theirs.revision} - {None}
    if own.model != theirs.model or len(revisions) > 1:
        base = theirs.model + (f" at {theirs.revision}" if theirs.revision else "")
        _refuse(
            "huggingface.model", f"must be {base}, whose weights the job of init_from has. {advice}"
        )


def _check_choices(section: HuggingFace) -> None:
    for path, choices in CHOICES.items():
        if (value := _at(section, path)) is not None and value not in choices:
            shown = value[:MAX_SHOWN]
            _refuse(
                f"huggingface.{path}",
                f"must be one of: {', '.join(choices)}; not '{shown}'{meant(shown, tuple(choices))}",
            )


def _check_model(spec: JobSpec, section: HuggingFace) -> None:
    usual = type(spec)()
    for field, instead in (
        ("model", "huggingface.model"),
        ("model_options", "huggingface.config"),
        ("entrypoint", "the framework pytorch for an adapter"),
    ):
        if getattr(spec, field) != getattr(usual, field):
            _refuse(field, f"is not for the framework huggingface; use {instead}")
    if spec.init_from is not None and spec.init_from.file is not None:
        _refuse("init_from.file", "is not for the framework huggingface; use huggingface.model")
    if not section.is_folder and not _HUB_NAME.match(section.model):
        _refuse(
            "huggingface.model",
            "must be a name on the hub, such as google-bert/bert-base-uncased, or the absolute path of a folder that all "
            f"nodes have; not {section.model[:MAX_SHOWN]!r}",
        )
    if section.is_folder and section.revision is not None:
        _refuse("huggingface.revision", "is for a model on the hub; a folder has none")
    if section.dtype != "float32" and (section.lora is None or spec.precision != "bf16"):
        _refuse(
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
        _refuse(
            f"huggingface.config.{name}", "follows from huggingface.dtype, labels and problem_type"
        )


def _check_task(section: HuggingFace) -> None:
    usual = HuggingFace(model=section.model)
    for task, paths in _ONLY_FOR.items():
        for path in paths:
            if task != section.task and _at(section, path) != _at(usual, path):
                _refuse(f"huggingface.{path}", f"is for the task {task}, not for {section.task}")
    if len(set(section.labels)) != len(section.labels) or len(section.labels) == 1:
        _refuse("huggingface.labels", "must be two or more different names")
    if section.labels and section.problem_type == REGRESSION:
        _refuse("huggingface.labels", "names classes, and a regression has none")
    if not (section.args.chat_template_path or "/").startswith(("/", "~")):
        _refuse(
            f"{ARGS}.chat_template_path",
            "must be the absolute path of a Jinja file that all nodes have",
        )
    if section.chat_date and not _is_date(section.chat_date):
        _refuse("huggingface.chat_date", "must be a date like 2026-01-31")


def _is_date(text: str) -> bool:
    if not (found := re.fullmatch(r"([1-9]\d{3})-(0[1-9]|1[0-2])-(\d\d)", text, re.ASCII)):
        return False
    year, month, day = map(int, found.groups())
    return 1 <= day <= calendar.monthrange(year, month)[1]


def _check_data(spec: JobSpec, section: HuggingFace) -> None:
    options = spec.dataset_options
    if is_built_in(spec.dataset):
        _refuse("dataset", "must name a registered dataset: distroml dataset add NAME PATH")
    for name, value in options.items():
        field = f"dataset_options.{name}"
        if name not in _DATASET_OPTIONS:
            _refuse(field, f"is unknown; there are: {', '.join(_DATASET_OPTIONS)}")
        if not isinstance(value, str):
            _refuse(field, f"must be a text, not {value!r}")
    if transform := options.get("transform"):
        check_transform(transform, "dataset_options.transform")
    if "targets" in options and section.task in (CAUSAL, MASKED):
        _refuse("dataset_options.targets", f"is not for {section.task}, which predicts its input")
    if "inputs" in options and section.args.dataset_text_field not in (None, options["inputs"]):
        _refuse(
            f"{ARGS}.dataset_text_field",
            "differs from dataset_options.inputs; leave one of the two out",
        )
    most = 2 if section.task == CLASSIFICATION else 1
    if len(input_fields(spec)) > most:
        _refuse(
            "dataset_options.inputs", f"names more fields than the {most} that {section.task} reads"
        )


def input_fields(spec: JobSpec) -> tuple[str, ...]:
    """The fields of a sample that the job names as the model's input."""
    assert spec.huggingface is not None
    named = spec.dataset_options.get("inputs") or spec.huggingface.args.dataset_text_field or ""
    return tuple(one.strip() for one in str(named).split(",") if one.strip())


def _check_optimization(spec: JobSpec, section: HuggingFace) -> None:
    args, knobs = section.args, spec.hyperparameters
    schedule = args.lr_scheduler_type
    if args.warmup_steps and schedule == "constant":
        _refuse(f"{ARGS}.warmup_steps", "has no effect on 'constant'; use constant_with_warmup")
    if args.lr_scheduler_kwargs and schedule in _WITHOUT_OPTIONS:
        _refuse(f"{ARGS}.lr_scheduler_kwargs", f"has no effect on '{schedule}'")
    for name in ("adam_beta1", "adam_beta2", "adam_epsilon"):
        if knobs.optimizer == "sgd" and getattr(args, name) != getattr(Arguments(), name):
            _refuse(f"{ARGS}.{name}", "has no effect on sgd")
    if knobs.momentum and knobs.optimizer != "sgd":
        _refuse("hyperparameters.momentum", f"is for sgd; use {ARGS}.adam_beta1")


def _check_evaluation(spec: JobSpec, args: Arguments) -> None:
    every, strategy = spec.evaluate_every_n_steps, args.eval_strategy
    if not held_out_of(spec):
        if strategy not in (None, "no") or every is not None or spec.early_stopping:
            _refuse(
                "dataset_options.evaluate_on", "is missing: the registered dataset to evaluate on"
            )
    elif strategy == "no":
        _refuse(
            f"{ARGS}.eval_strategy",
            "is 'no', but dataset_options.evaluate_on is set; leave one of the two out",
        )
    elif strategy is not None and (strategy == "steps") != (every is not None):
        _refuse(f"{ARGS}.eval_steps", "goes with the eval_strategy 'steps', and only with that")


def _check_strategy(spec: JobSpec, section: HuggingFace) -> None:
    kind, mesh = spec.distributed.kind, spec.distributed.mesh
    if kind == "pipeline" or (mesh is not None and (mesh.pipeline or 1) > 1):
        _refuse(
            "distributed.strategy",
            "cannot have pipeline stages with the framework huggingface: a model's forward makes masks and positions for all "
            "of its layers. Use fsdp",
        )
    if section.lora and (kind == "tensor" or (mesh is not None and (mesh.tensor or 1) > 1)):
        _refuse("distributed.strategy", "cannot slice the layers of a LoRA. Use fsdp")


def _at(owner: Any, path: str) -> Any:
    """None below a section that is None."""
    names = filter(None, path.split("."))
    return reduce(lambda one, name: None if one is None else getattr(one, name), names, owner)


def _written(document: Any, path: str) -> Any:
    for name in filter(None, path.split(".")):
        document = document.get(name) if isinstance(document, Mapping) else None
    return document


def _refuse(field: str, why: str) -> NoReturn:
    raise InvalidSpec(f"{field} {why}.", field=field)
