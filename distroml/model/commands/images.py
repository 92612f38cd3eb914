"""Pinning the container image of a job."""

from __future__ import annotations

from distroml.model.commands.base import Command
from distroml.model.jobs.job import ImagePin


class PinImage(Command, frozen=True, gc=False, kw_only=True):
    """Pin the image to which a node resolved a job's image name. The first pin wins."""

    job_id: str
    found: ImagePin
