"""Named flags for the behaviors that depend on a job's arithmetic version.

A job keeps the version that it started with, so an upgrade neither changes its result nor rejects code that used to
run. Each flag says what holds from its version on, and, where that is not simply the opposite, what older jobs do.

Two differences have no flag here. Version 3 is version 2 for jobs on GPUs, and also rejects nondeterministic kernels
(``distroml.model.jobs.job.refuses_nondeterminism``). From version 4 on, the variables in an adapter's ``env`` that torch
reads at import take effect (``distroml.runtime.control.import_variables``).

A script has no version of its own. With ``zero``, ``distroml.elastic`` treats the optimizer as version 2 does.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from distroml.model import NEWEST_ARITHMETIC

_version = NEWEST_ARITHMETIC


def use(version: int) -> None:
    """Set the arithmetic version for the whole process, which serves a single job."""
    global _version
    _version = version


def _since(version: int) -> Callable[[], bool]:
    """Return a flag that is true for jobs of this version of the arithmetic and of later ones."""
    return lambda: _version >= version


weights_loss_by_count: Final = _since(2)
"""Parts of a batch, ``eval_loss`` and accuracy are weighted by the loss's count instead of by samples.

In older jobs, ``dist.backward(loss, count=n)`` only logs a metric named ``count``.
"""
accumulates_by_samples: Final = _since(2)
"""``accumulate`` splits samples before they are collated, and checks the rows of batches that come collated.

Older jobs split the collated batch.
"""
tracks_derived_state: Final = _since(2)
"""State that is computed from the initial weights is tracked, so that it uses those of ``init_from``."""
initializes_like_libraries: Final = _since(2)
"""Modules that were built on the meta device are initialized as Transformers and peft do it.

In older jobs, such modules lose their constants.
"""
loads_like_from_pretrained: Final = _since(2)
"""Files of weights are chosen, converted, untied and checked as ``from_pretrained`` does it."""
checks_tied_weights: Final = _since(2)
"""``init_from`` is refused if it has different values for weights that the model ties."""
strips_wrapper_names: Final = _since(2)
"""Names of saved tensors and gradients omit the parts that wrappers add, such as activation checkpointing."""
keeps_tensor_hooks: Final = _since(2)
"""A parameter's hooks also run after it has left the meta device, and in a backward pass that is split."""
supports_optimizer_hooks: Final = _since(2)
"""Strategies treat an optimizer's hooks as user code that may read gradients and change weights."""
shards_custom_optimizers: Final = _since(2)
"""Custom and additional optimizers of a sharded model get its parameters instead of placeholders.

They are checked or declared, whereas older jobs test them on a small model.
"""
merges_state_by_update: Final = _since(2)
"""Buffers and attributes are merged across workers according to how steps update them.

Older jobs average them, or take them from the first worker.
"""
detects_data_assignment: Final = _since(2)
"""A mesh notices an assignment to a parameter's ``data`` before the backward pass."""
aligns_replicas: Final = _since(2)
"""Replicas on hosts that round differently are aligned during the run, not only at its end."""
tells_code_from_host: Final = _since(4)
"""Health checks blame no host for a rank's extra work, or for results that depend on what a process has kept."""
reads_installed_adapters: Final = _since(4)
"""The helpers of an adapter that is installed as a package are treated like those of any other adapter.

In older jobs, they count as library code.
"""
skips_long_collections: Final = _since(4)
"""Rollback records only the length of a helper's long list or dict that no code is known to change."""
seeds_all_data_generators: Final = _since(4)
"""Generators that data keeps in closures, classes, slots and the like are seeded while samples are read.

Older jobs seed only those in instance attributes.
"""
merges_only_certain_state: Final = _since(4)
"""A rule that was read from source applies only where it is certain, and of large tables only the changed rows are exchanged.

A value that the step has already reduced counts once. Older jobs always apply the rule.
"""
compares_losses: Final = _since(4)
"""A loss's count, inferred or passed as ``count=``, is used as a weight only if comparing micro-batches confirms it.

Older jobs always use it, and so may weight a loss twice that is already weighted.
"""
checks_slice_hook: Final = _since(4)
"""An adapter's ``slice_batch`` is not used if it returns something else than the samples that it was asked for."""
checks_spare_state: Final = _since(4)
"""Health checks repeat user code only if it has no side effects or the job asks for that, and survive their own errors.

In older jobs, the default checks recompute any step.
"""
accumulates_beside_changes: Final = _since(4)
"""A step that changes only some weights without an optimizer, as by clamping them, keeps its gradients for the next one."""
masks_like_trl: Final = _since(4)
"""A fine-tune finds the responses of a chat with TRL's training template, where there is one.

Older jobs infer the responses from the model's own template.
"""
checks_samples_first: Final = _since(4)
"""A fine-tune reads its samples once before the first step, to fail early for a bad one."""
rewinds_schedulers: Final = _since(4)
"""A scheduler that is stepped before ``dist.backward`` moves once in a step, not once in each micro-batch."""
applies_changed_settings: Final = _since(4)
"""A job that continues another one uses its own settings of optimizers and schedulers, not those of the checkpoint."""
agrees_on_metrics: Final = _since(4)
"""Ranks agree on the steps at which they exchange metrics, so each rank may return different metrics.

In older jobs, all ranks must return their metrics in the same steps.
"""
saves_best_evaluations: Final = _since(4)
"""Ranks checkpoint after each new best evaluation under ``keep_best``."""
carries_variables: Final = _since(4)
"""Variables observed to change are compared across ranks, saved, and restored after an interrupted step.

Older jobs only report, in their protection, those in closures, dicts or globals and those that differ by rank.
"""
keeps_caches_whole: Final = _since(4)
"""The parts of a layer's cache or lazy setup, such as a table and its length, are rolled back and saved together.

A cache stays with its worker, and so does the flag under which a layer registers a hook. Older jobs may reset or merge a
cache in part, and may reset or save such a flag without its hook.
"""
cuts_for_devices: Final = _since(4)
"""Accelerator gradients use a few aligned messages, or all-reduces with ``reduction: fast``.

With ``reduction: fast``, older jobs all-reduce only buckets above 25 MiB.
"""
keeps_base_files: Final = _since(4)
"""The state of a fine-tune also has those files of its pretrained model that only an export needs. The weights are the same."""
skips_unlearned_logits: Final = _since(4)
"""A fine-tune computes logits only where there is a label, which rounds differently."""
