"""Lists the files and directories of the node that a job's container sees."""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import distroml
from distroml.common.host.isolation.mount_point import mount_point_of
from distroml.errors import InvalidSpec
from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.workspace.environments.support.requirements import LENT_AT
from distroml.spec import JobSpec
from distroml.spec.frameworks.containers import Mount, parse_mount
from distroml.spec.scripts import command_of, variables_of
from distroml.spec.store_urls import parse_store

_CGROUPS = "/sys/fs/cgroup"
"""The cgroup tree, where processes read their limits. Podman would show only the main process's group."""


def mounts_for(plan: WorkerPlan) -> list[Mount]:
    """Return the mounts that the job requests, plus those that the runtime needs.

    The node's packages are read-only, whichever mount shows them.

    Raises:
        InvalidSpec: a requested source is missing on the node, or its target conflicts with a runtime mount.
        OSError: a runtime directory cannot be created.
    """
    written = _with_real_paths(_written(plan))
    environments = _with_real_paths([plan.environments_dir])
    for path in written | environments:
        os.makedirs(path, exist_ok=True)
    needed = [Mount(path, path) for path in written]
    needed += [Mount(path, path, read_only=True) for path in _with_real_paths(_read(plan))]
    needed.append(Mount(plan.run_dir, str(mount_point_of(os.geteuid()))))
    own, lent = _with_real_paths(distroml.__path__) | environments, _package_folders()
    needed += [Mount(path, path, read_only=True) for path in own]
    needed += [Mount(path, LENT_AT + path, read_only=True) for path in lent]
    requested = [parse_mount(text) for text in plan.spec.mounts]
    for mount in requested:
        _check(mount, needed, plan.node)
    chosen = list(requested)
    # Nested mounts are avoided, since no file can be renamed or linked from one mount to another.
    for mount in sorted(needed, key=lambda other: (other.target, other.read_only)):
        nearest = _nearest(chosen, mount.target)
        if nearest is None or not _provides(nearest, mount):
            chosen.append(mount)
    # A folder in which the job has to write is the user's, even if it also has packages.
    packages = [
        folder
        for folder in {Path(path).resolve() for path in own | lent}
        if not any(Path(path).is_relative_to(folder) for path in written)
    ]
    return _protecting(sorted(packages), chosen)


def unmounted_paths(spec: JobSpec, in_container: Callable[[Path], Path]) -> list[str]:
    """List the absolute paths in a job's command and variables that exist on the node but not in the container.

    A path that does not exist yet is judged by its nearest existing ancestor.

    Args:
        in_container: translates a container path to the path at which the node can access it.
    """

    def is_unmounted(path: Path) -> bool:
        nearest = next(filter(os.path.exists, (path, *path.parents)))
        return not os.path.exists(in_container(nearest))

    words = (*command_of(spec.script or ""), *variables_of(spec.env).values())
    values = {word if word.startswith("/") else word.partition("=")[2] for word in words}
    return sorted(value for value in values if value.startswith("/") and is_unmounted(Path(value)))


def _written(plan: WorkerPlan) -> Iterator[str]:
    yield from ("/dev/shm", "/tmp", tempfile.gettempdir())
    yield from (plan.run_dir, plan.script_dir, plan.store_dir, plan.blob_dir)
    yield from map(os.path.dirname, (plan.control_path, plan.log_path))
    if plan.spec.script is None:
        yield _directory_of(plan.spec.checkpointing.store)


def _read(plan: WorkerPlan) -> Iterator[str]:
    paths = [_CGROUPS]
    if plan.spec.script is None:
        paths += [plan.stores.s3_credentials_file, _directory_of(plan.initial_store)]
    return filter(os.path.exists, paths)


def _package_folders() -> set[str]:
    return {
        path for path in sys.path if os.path.isabs(path) and any(Path(path).glob("*.dist-info"))
    }


def _directory_of(store: str) -> str:
    url = parse_store(store, "checkpointing.store")
    return url.place if url.scheme == "file" else ""


def _with_real_paths(paths: Iterable[str]) -> set[str]:
    return {form(path) for path in paths if path for form in (os.path.abspath, os.path.realpath)}


def _protecting(folders: list[Path], mounts: list[Mount]) -> list[Mount]:
    """Return ``mounts`` with the node's ``folders`` read-only wherever a writable mount would show them."""
    mounts = [
        mount._replace(read_only=True)
        if any(map(Path(mount.source).resolve().is_relative_to, folders))
        else mount
        for mount in mounts
    ]
    for mount in [mount for mount in mounts if not mount.read_only]:
        source = Path(mount.source).resolve()
        for folder in (folder for folder in folders if folder.is_relative_to(source)):
            target = str(mount.target / folder.relative_to(source))
            if _nearest(mounts, target) is mount:
                mounts.append(Mount(str(folder), target, read_only=True))
    return mounts


def _nearest(mounts: list[Mount], target: str) -> Mount | None:
    """Return the mount through which a container sees the path ``target``."""
    around = (mount for mount in mounts if Path(target).is_relative_to(mount.target))
    return max(around, key=lambda mount: len(mount.target), default=None)


def _provides(outer: Mount, inner: Mount) -> bool:
    """Return whether the mount ``outer`` makes ``inner``, whose target is at or below its own, redundant."""
    shown = Path(outer.source, Path(inner.target).relative_to(outer.target))
    return shown == Path(inner.source) and (inner.read_only or not outer.read_only)


def _check(mount: Mount, needed: list[Mount], node: str) -> None:
    if not os.path.exists(mount.source):
        raise InvalidSpec(
            f"mounts: node '{node}' has no {mount.source}. Create it there, or choose other nodes with node_selector.",
            field="mounts",
        )
    if any(other.target == mount.target and not _provides(mount, other) for other in needed):
        raise InvalidSpec(
            f"mounts: node '{node}' needs its own {mount.target} in the container; choose another target.",
            field="mounts",
        )
