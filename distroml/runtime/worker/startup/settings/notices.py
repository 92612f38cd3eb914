"""Log and error messages about how a job differs from the job of ``init_from``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from distroml.runtime.worker.startup.settings.record import Options, Settings, differing

MAX_SHOWN: Final = 12
_NOTE, _WARNING = "distroml: init_from:", "distroml: warning: init_from:"
_NEW_STAGE: Final = "start a new stage with init_from.weights_only"
_HELD_OUT: Final = "huggingface.args.val_set_size"
_OF_THE_ORDER: Final = (
    "dataset",
    "seed",
    _HELD_OUT,
    "hyperparameters.batch_size",
    "hyperparameters.drop_last",
)
_OF_THE_WEIGHTS: Final = (
    "huggingface.model",
    "huggingface.revision",
    "huggingface.lora.init_lora_weights",
)

NEW_OPTIMIZER: Final = f"{_NOTE} this job has another optimizer or other parameter groups, so the optimizer's state starts empty."
NEW_ARRAY_OPTIMIZER: Final = (
    f"{NEW_OPTIMIZER} That includes the count of steps that its schedule reads."
)
OPTIMIZER_CANNOT_BEGIN: Final = (
    "init_from: this job has another optimizer, which cannot begin in the middle of a run: its first state depends on the "
    f"weights, or the adapter saves it in its own way. Keep the optimizer, or {_NEW_STAGE}."
)
KEEPS_GROUPS: Final = (
    f"{_WARNING} build_optimizer makes other parameter groups, but the optimizer keeps those of the checkpoint with all their "
    f"options, such as lr. To change them, {_NEW_STAGE}."
)


def changed_fields(before: Settings, now: Settings) -> dict[str, str]:
    """Return a description of each field in which two specifications differ, by its path."""
    old, new = before.fields, now.fields
    return {
        path: f"{path} from {old.get(path, 'null')} to {new.get(path, 'null')}"
        for path in new | old
        if old.get(path) != new.get(path)
    }


def suspects(before: Settings | None, now: Settings) -> str:
    """Return a sentence with the fields that may be the reason why a checkpoint does not fit."""
    if before is None:
        return "Compare model, model_options, hyperparameters.optimizer and huggingface with those of that job."
    changes = list(changed_fields(before, now).values())
    return (
        f"This job changes {_listed(changes)}."
        if changes
        else "Compare the code and data of both jobs."
    )


def of_fields(before: Settings, now: Settings, *, continues: bool) -> Iterator[str]:
    """Yield log lines about the fields that differ between two jobs, and their consequences.

    ``continues`` is true if this job resumes the other's run, and false if it takes only the weights.
    """
    if changes := changed_fields(before, now):
        yield f"{_NOTE} this job changes {_listed(list(changes.values()))}."
    if continues and (paths := [path for path in changes if path.startswith(_OF_THE_ORDER)]):
        yield (
            f"{_NOTE} the run goes on at the same step, so if {_listed(paths)} changes the order of the data, samples of this "
            "epoch may be left out or come twice."
        )
    if "schedule_free_" in before.variant and not (continues and before.variant == now.variant):
        yield (
            f"{_WARNING} this job begins with the training weights of a schedule-free optimizer, not with the average that was "
            "evaluated. For that average, export the other job and name the folder in huggingface.model."
        )
    if _HELD_OUT in changes and float(now.fields.get(_HELD_OUT, 0)):
        yield f"{_WARNING} with another {_HELD_OUT}, the job may evaluate on samples that its model was trained on."
    for path in sorted(changes.keys() & _OF_THE_WEIGHTS):
        yield f"{_WARNING} {path} has no effect on the weights, which come from the checkpoint. To begin with new ones, leave out init_from."


def of_kept_values(before: Settings, now: Settings, restored: Options) -> Iterator[str]:
    """Yield a warning if the checkpoint has replaced values that the adapter now builds differently."""
    kept = [
        path
        for path in differing(before.values, now.values)
        if path in before.values and restored.get(path) != now.values[path]
    ]
    if kept and (changes := list(changed_fields(before, now))):
        yield (
            f"{_WARNING} {_listed(kept)}: the checkpoint's values replace those that this job has built, so a change of "
            f"{_listed(changes)} has no effect there. Read a setting from self.spec where it is used, or keep it in a buffer "
            "with persistent=False."
        )


def of_options(
    name: str, restored: Sequence[Options], now: Sequence[Options], built_groups: int
) -> Iterator[str]:
    """Yield a line for each option of an optimizer that was changed, with its values in the first such group."""
    optimizer = f"optimizer {name}" if name else "the optimizer"
    changes: dict[str, str] = {}
    for old, new in zip(restored, now, strict=True):
        for option in differing(old, new):
            changes.setdefault(
                option, of_value(f"{option} of {optimizer}", old.get(option), new[option])
            )
    yield from changes.values()
    if changes and len(now) > built_groups:
        yield (
            f"{_WARNING} the parameter groups that {optimizer} got during the run keep their {_listed(list(changes))}. "
            f"To change those, {_NEW_STAGE}."
        )


def of_value(name: str, old: Any, new: Any) -> str:
    """Return the log line that reports a setting's change from ``old`` to ``new``."""
    return f"{_NOTE} {name} is {new} in place of {old}."


def of_new_schedule(kind: str) -> str:
    """Return the log line for a scheduler of class ``kind`` that restarts because it cannot be fast-forwarded."""
    return f"{_NOTE} {kind} starts from its beginning, since the step alone does not say where it would be."


def of_unknown_option(option: str, kept: Any, asked: Any) -> str:
    """Return the warning that an optimizer option retains its saved value ``kept`` instead of this job's ``asked``."""
    return (
        f"{_WARNING} {option} stays {kept}, although this job builds its optimizer with {asked}. The checkpoint is of an "
        "earlier release, and does not say whether training has made that difference. To change the option, continue for one "
        f"step with the old settings and then continue that job, or {_NEW_STAGE}."
    )


def _listed(items: Sequence[str]) -> str:
    more = f" and {len(items) - MAX_SHOWN} more" if len(items) > MAX_SHOWN else ""
    return ", ".join(items[:MAX_SHOWN]) + more
