"""Messages that explain why a job is waiting for GPUs."""

from __future__ import annotations

from collections.abc import Sequence

from distroml.model.nodes.gpus import Gpu
from distroml.runtime.coordinator.gpu_allocation.pools import GpuNeed


def why_none_suits(need: GpuNeed, gpus: Sequence[Gpu] | None) -> str:
    """Return why none of a node's GPUs meets ``need``, with ``{}`` for node names; otherwise empty."""
    if gpus is None:
        return "the model of the GPUs is not known on {}" if need.words else ""
    if not gpus or any(need.suits(gpu.device) for gpu in gpus):
        return ""
    models = _literal(", ".join(sorted({gpu.device.model for gpu in gpus})))
    if need.whole and all(gpu.device.mig for gpu in gpus):
        return "only MIG instances on {}, which are for jobs with one worker"
    if need.model:
        return (
            f"it began on {_literal(need.model)}, and would compute other bits on {{}} ({models})"
        )
    return f"gpu_model '{_literal(need.words)}' does not match {{}} ({models})"


def out_of_use(need: GpuNeed, gpus: Sequence[Gpu]) -> str:
    """Return a message counting the suitable GPUs that are drained or broken; empty if none are."""
    count = sum(need.suits(gpu.device) and not need.may_have(gpu) for gpu in gpus)
    if not count:
        return ""
    where = "'distroml gpus' and its incidents show" if need.faulty else "'distroml gpus' shows"
    return f"{count} more {'is' if count == 1 else 'are'} out of use ({where} why)"


def _literal(text: str) -> str:
    return text.replace("{", "{{").replace("}", "}}")
