"""Pulls a job's image to this node, and ensures that all of the job's nodes use the same image."""

from __future__ import annotations

from collections.abc import Callable

from distroml.errors import Unavailable
from distroml.model.jobs.job import ImagePin
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.workspace.images.podman import Image, Podman, PodmanError
from distroml.spec.frameworks.containers import parse_reference

Pinning = Callable[[ImagePin | None], ImagePin | None]
"""A callback that returns the job's pinned image from the replicated log, or None.

If the job has no pin yet and one is passed, that pin is proposed first.
"""

_BUILT_LOCALLY = "localhost/"
"""The prefix of Podman's names for images that do not come from a registry."""


def obtain(podman: Podman, name: str, node: str, pinning: Pinning) -> Image:
    """Return the image that the job is pinned to. The first node to find an image under ``name`` pins it.

    Raises:
        Unavailable: this node cannot get that image.
        PodmanError: Podman does not work.
    """
    if (pin := pinning(None)) is None:
        image = _by_name(podman, name, node)
        pin = pinning(ImagePin(image_id=image.id, digest=image.digest, node=node))
        if pin is None or pin.image_id == image.id:
            return image
    return _by_pin(podman, name, node, pin)


def _by_name(podman: Podman, name: str, node: str) -> Image:
    stored = podman.find(name)
    if stored is not None and not _is_refreshed(name, stored):
        return stored
    problem = _try_pull(podman, name)
    if (image := podman.find(name)) is None:
        raise Unavailable(_missing(name, node, problem))
    if problem:
        say(f"image: node {node} uses the {name} that it has, which may be out of date: {problem}")
    return image


def _is_refreshed(name: str, stored: Image) -> bool:
    """Return whether to pull an image that the node already has. As in Kubernetes, only ``latest`` is refreshed."""
    reference = parse_reference(name)
    is_local = name.startswith(_BUILT_LOCALLY) or stored.id.startswith(name)
    is_local |= f"{_BUILT_LOCALLY}{reference.repository}:latest" in (stored.repo_tags or ())
    return reference.tag in ("", "latest") and not reference.digest and not is_local


def _by_pin(podman: Podman, name: str, node: str, pin: ImagePin) -> Image:
    image, problem = podman.find(pin.image_id), ""
    # The registry does not know the digest of an image that was built or loaded on the first node.
    for source in dict.fromkeys((f"{parse_reference(name).repository}@{pin.digest}", name)):
        if image is None:
            problem = _try_pull(podman, source)
            image = podman.find(pin.image_id)
    named = podman.find(name)
    if named is not None and named.id != pin.image_id:
        differs = f"image: {name} is {named.id[:12]} on node '{node}', but the job began with {pin.image_id[:12]} on node '{pin.node}'"
        if image is None:
            raise Unavailable(
                f"{differs}, which cannot be pulled. Push that image to a registry, or load it on all nodes."
            )
        say(f"{differs}, and keeps that")
    if image is None:
        raise Unavailable(_missing(name, node, problem))
    return image


def _try_pull(podman: Podman, name: str) -> str:
    """Pull an image; return the error message, or "" on success."""
    if name.startswith(_BUILT_LOCALLY):
        return f"a name that begins with {_BUILT_LOCALLY} has no registry"
    try:
        podman.pull(name)
    except PodmanError as error:
        return str(error)
    return ""


def _missing(name: str, node: str, problem: str) -> str:
    return (
        f"image: node '{node}' does not have {name}, and cannot pull it: {problem}. Check the name, which begins with its "
        "registry; or run 'podman login' or 'podman load' there, as the node's user."
    )
