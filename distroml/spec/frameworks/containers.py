"""Parses and checks the fields of a job that runs in a container: ``image`` and ``mounts``."""

from __future__ import annotations

import posixpath
import re
from typing import TYPE_CHECKING, Final, NamedTuple

from distroml.errors import InvalidSpec

if TYPE_CHECKING:
    from distroml.spec.fields.job import JobSpec

_COMPONENT: Final = r"[a-z0-9]+(?:(?:\.|__?|-+)[a-z0-9]+)*"
_REFERENCE: Final = (
    rf"((?:[A-Za-z0-9][A-Za-z0-9.-]*(?::[0-9]+)?/)?{_COMPONENT}(?:/{_COMPONENT})*)"
    r"(?::(\w[\w.-]{0,127}))?(?:@(sha256:[0-9a-f]{64}))?"
)


class Reference(NamedTuple):
    """The parts of a container image reference. Omitted parts are empty."""

    repository: str
    tag: str
    digest: str


class Mount(NamedTuple):
    """A file or directory of the node, and where a container sees it."""

    source: str
    target: str
    read_only: bool = False


def parse_reference(text: str) -> Reference:
    """Split an image name into its parts, or raise ``InvalidSpec`` if it is malformed."""
    if not (match := re.fullmatch(_REFERENCE, text, re.ASCII)):
        # The text is not repeated, since people try to put a registry's password into it.
        raise InvalidSpec(
            "image is not the name of an image. Write REGISTRY/REPOSITORY:TAG or REGISTRY/REPOSITORY@sha256:DIGEST, "
            "with the repository in lower case, and without credentials or a prefix such as docker://.",
            field="image",
        )
    return Reference(*match.groups(""))


def parse_mount(text: str) -> Mount:
    """Read ``SOURCE[:TARGET][:ro]``, or raise ``InvalidSpec``."""
    if not (match := re.fullmatch(r"/+([^:\0]*)(?::/+([^:\0]*))?(?::(ro|rw))?", text)):
        raise InvalidSpec(
            f"mounts: {text!r} is not SOURCE[:TARGET][:ro] with absolute paths, such as /data or /nfs/corpus:/data:ro.",
            field="mounts",
        )
    source = posixpath.normpath(f"/{match[1]}")
    target = source if match[2] is None else posixpath.normpath(f"/{match[2]}")
    if target == "/":
        raise InvalidSpec(
            f"mounts: {text!r} would hide the whole image; give another target, as in {source}:/host.",
            field="mounts",
        )
    return Mount(source, target, match[3] == "ro")


def check_container(spec: JobSpec) -> None:
    """Raise ``InvalidSpec`` if a job's image or mounts are wrong, or do not go with its other fields."""
    if spec.image is None:
        if spec.mounts:
            raise InvalidSpec(
                "mounts is for jobs that have an image; others see all directories of their nodes.",
                field="mounts",
            )
        return
    parse_reference(spec.image)
    targets = [parse_mount(text).target for text in spec.mounts]
    if repeated := next((target for target in targets if targets.count(target) > 1), None):
        raise InvalidSpec(f"mounts: two have the target {repeated}; keep one.", field="mounts")
    if spec.environment is not None:
        raise InvalidSpec(
            "environment cannot be combined with image, whose own Python and packages the job uses. Install what it "
            "needs when you build the image, or leave image out.",
            field="environment",
        )
