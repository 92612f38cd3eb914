"""Prepares the stack of a job that has an image: the image, its container, and DistroML for the Python in it."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from distroml.errors import InvalidSpec, Unavailable
from distroml.runtime.accelerators import locks
from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.workspace.environments.building import Builder
from distroml.runtime.workspace.environments.failures import UnmetRequirement
from distroml.runtime.workspace.environments.interpreters import probe
from distroml.runtime.workspace.environments.support.providing import provide
from distroml.runtime.workspace.environments.support.sitecustomize import BYTECODE_VARIABLE
from distroml.runtime.workspace.images import entering, pulling, variables
from distroml.runtime.workspace.images.containers import Container, RunContainers
from distroml.runtime.workspace.images.devices import devices_for
from distroml.runtime.workspace.images.mounts import mounts_for, unmounted_paths
from distroml.runtime.workspace.images.podman import Podman, PodmanError
from distroml.runtime.workspace.stack import Stack
from distroml.runtime.workspace.workdir.layout import locked
from distroml.spec.frameworks.containers import Mount
from distroml.spec.scripts import variables_of


def stack_for(plan: WorkerPlan, pinning: pulling.Pinning, check: Callable[[], None]) -> Stack:
    """Return the stack of the job's image. From now on, this process keeps the container alive and dies with it.

    Args:
        check: called periodically while waiting; if it raises, the wait and any pull are aborted.

    Raises:
        InvalidSpec: the job cannot run in its image on this node.
        Unavailable: the image could not be started, but a retry may succeed.
    """
    name = plan.spec.image
    assert name is not None
    if plan.sandbox is not None:
        raise InvalidSpec(
            f"image: node '{plan.node}' has --project-users, and runs no images: its Podman would give the job root's "
            "credentials and the images of other projects. Use environment, or nodes without that setting.",
            field="image",
        )
    try:
        mounts = mounts_for(plan)
        container = _container(name, plan, mounts, pinning, check)
        return _stack_in(container, plan, mounts, check)
    except (PodmanError, OSError) as error:
        raise Unavailable(
            f"image: {name} cannot be started on node '{plan.node}': {error}"
        ) from None
    except UnmetRequirement as error:
        raise error.named(name, plan.node, "image") from None


def _container(
    name: str,
    plan: WorkerPlan,
    mounts: list[Mount],
    pinning: pulling.Pinning,
    check: Callable[[], None],
) -> Container:
    podman = Podman(check, plan.cgroups)
    containers = RunContainers(Path(plan.run_dir), podman)
    with locked(containers.lock, check):
        if (running := containers.attach()) is not None:
            return running
        containers.remove()
        devices = devices_for(plan)
        image = pulling.obtain(podman, name, plan.node, pinning)
        started = containers.start(image, mounts, devices.names)
    built = f", built on {image.created[:10]}" if image.created else ""
    say(f"image: node {plan.node} has started a container of {name} ({image.id[:12]}{built})")
    if devices.warning:
        say(devices.warning)
    if missed := variables.missed(os.environ, mounts):
        say(
            f"image: the job does not get the node's {', '.join(missed)}; to keep such a variable, mount its path"
        )
    for path in unmounted_paths(plan.spec, started.files.on_node):
        say(
            f"image: {path} is not mounted, so the job cannot read the node's files there, and what it writes there is lost; see --mount"
        )
    return started


def _stack_in(
    container: Container, plan: WorkerPlan, mounts: list[Mount], check: Callable[[], None]
) -> Stack:
    changes = variables.changes(os.environ, container.variables, mounts)
    changes[locks.DIRECTORY_VARIABLE] = str(locks.lock_directory())
    # The folder has the usual name, so that a standby process may write there.
    changes[BYTECODE_VARIABLE] = str(Path(container.socket).with_name("__pycache__"))
    stack = Stack(
        variables=changes,
        prefix=(sys.executable, "-I", "-S", entering.__file__, container.socket),
        key=Path(container.socket).stem,
        container=container.files,
    )
    inside = stack.environment(os.environ, variables_of(plan.spec.env))
    python = probe(
        _interpreter(plan.spec.python, container), stack.before_prefix(inside), stack.prefix
    )
    if python.path != container.python:
        # Commands such as accelerate, and a bare python in shell scripts, must use the chosen interpreter.
        folders = (os.path.dirname(python.path), *os.get_exec_path(container.variables))
        changes["PATH"] = os.pathsep.join(folders)
    python_path = provide(python, Builder(plan, check))
    return replace(stack, python=python.path, variables=changes, python_path=python_path)


def _interpreter(asked: str | None, container: Container) -> str:
    """Return the command for a job's ``python``, which is a version or a path in the image."""
    if asked is None:
        return container.python
    return asked if os.path.isabs(asked) else f"python{asked}"
