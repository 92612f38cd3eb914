"""The capabilities of a node that jobs may require. Nodes report them; only a pool's ``Sample`` enters the log."""

from __future__ import annotations

from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from distroml.common.missing_packages import FOR_FRAMEWORKS

UV: Final = "uv"
PODMAN: Final = "podman"
TORCH: Final = "torch"
"""The key of ``Inventory.packages`` that is False if the node failed to load torch, and absent otherwise."""
TORCH_FOR_ADAPTERS: Final = "torch for adapters"
"""The key of ``Inventory.packages`` that is False if the node failed to load torch or is configured not to."""
SCRIPTS_ONLY: Final = "the node was started with --scripts-only"
EXTRAS: Final = {
    "aiobotocore": "s3",
    "gcsfs": "gcs",
    "adlfs": "azure",
    "pyarrow": "data",
    "PIL": "data",
    "soundfile": "data",
    "tokenizers": "data",
    "sklearn": "digits",
    **{module: extra for extra, modules in FOR_FRAMEWORKS.items() for module in modules},
}
"""The optional modules that nodes look for, each with the extra of distroml that installs it."""


class Inventory(Struct, frozen=True, gc=False, kw_only=True):
    """The labels, secrets, packages and GPUs of a node. None means unknown, as from an older node, and excludes no job."""

    labels: dict[str, str] = {}
    secrets: dict[str, tuple[str, ...]] | None = None
    """The file or variable names of each project's secrets, never their values."""
    packages: dict[str, bool] = {}
    """Whether the node has each of ``EXTRAS``, ``UV`` and ``PODMAN``, as far as it has checked."""
    gpus: int | None = None
    projects: tuple[str, ...] | None = None
    """The projects for which the node has a Unix user, if it isolates projects."""

    def with_fitness(self, unfit_for_adapters: str) -> Inventory:
        """Return the inventory with torch marked as unavailable for adapters, if there is a reason.

        ``unfit_for_adapters`` is the reason that the node reports, or "".
        """
        if not unfit_for_adapters:
            return self
        tried = {} if unfit_for_adapters == SCRIPTS_ONLY else {TORCH: False}
        return replace(self, packages=self.packages | tried | {TORCH_FOR_ADAPTERS: False})

    def lacks_secret(self, project: str, name: str) -> bool:
        if self.secrets is None:
            return False
        return set(secret_files(name)).isdisjoint(self.secrets.get(project, ()))


def secret_files(name: str) -> tuple[str, ...]:
    """Return the possible file names of a secret.

    Under Docker and Kubernetes, ``HF_TOKEN`` may be ``hf_token`` or ``hf-token``.
    """
    return (name, name.lower(), name.lower().replace("_", "-"))
