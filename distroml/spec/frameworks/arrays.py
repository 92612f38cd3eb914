"""What a job of JAX or TensorFlow may ask for."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from distroml.errors import InvalidSpec

if TYPE_CHECKING:
    from distroml.spec import JobSpec

ADAPTERS: Final = {"jax": "distroml.JaxAdapter", "tensorflow": "distroml.KerasAdapter"}


def check_array_framework(spec: JobSpec) -> None:
    if spec.framework in ADAPTERS and spec.entrypoint is None:
        raise InvalidSpec(
            f"framework '{spec.framework}' needs an entrypoint: 'package.module:Class', a subclass of "
            f"{ADAPTERS[spec.framework]}.",
            field="entrypoint",
        )
