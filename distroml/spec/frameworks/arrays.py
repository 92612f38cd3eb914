"""Validation of the specifications of JAX and TensorFlow jobs."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from distroml.errors import InvalidSpec

if TYPE_CHECKING:
    from distroml.spec.fields.job import JobSpec

ADAPTERS: Final = {"jax": "distroml.JaxAdapter", "tensorflow": "distroml.KerasAdapter"}
_LOWER_PRECISION: Final = {
    "jax": "give the model's layers dtype=jnp.bfloat16",
    "tensorflow": "call keras.mixed_precision.set_global_policy('mixed_bfloat16') in build_model",
}


def check_array_framework(spec: JobSpec) -> None:
    """Reject settings that a JAX or TensorFlow job does not support or would ignore.

    Raises:
        InvalidSpec: names the first field that is wrong.
    """
    if spec.framework in ADAPTERS:
        for field, why in _problems(spec):
            raise InvalidSpec(f"framework '{spec.framework}' {why}.", field=field)


def _problems(spec: JobSpec) -> Iterator[tuple[str, str]]:
    if spec.entrypoint is None:
        base = ADAPTERS[spec.framework]
        yield "entrypoint", f"needs an entrypoint: 'package.module:Class', a subclass of {base}"
    if spec.distributed.kind != "data_parallel":
        yield (
            "distributed.strategy",
            f"has only the strategy 'data_parallel', not '{spec.distributed.strategy}'; leave distributed.strategy out",
        )
    if spec.backend != "gloo":
        field = (
            "resources.gpus_per_worker" if spec.resources.gpus_per_worker else "distributed.backend"
        )
        yield field, f"computes on CPUs only; leave {field} out"
    if not spec.resources.deterministic_kernels:
        field = "resources.deterministic_kernels"
        yield field, f"computes on CPUs only, so {field} has no effect; leave it out"
    if spec.precision != "fp32":
        yield (
            "precision",
            f"does not read precision, which is torch's autocast; leave it out, and {_LOWER_PRECISION[spec.framework]}",
        )
