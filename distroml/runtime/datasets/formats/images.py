"""The format for image folders, in which each file is a sample."""

from __future__ import annotations

from typing import Any

from distroml.runtime.datasets.formats import pictures
from distroml.runtime.datasets.formats.folders import Folder
from distroml.runtime.datasets.formats.interface import Chunk, Format, Sample
from distroml.runtime.datasets.index import Field


class Images(Folder):
    name, field = "images", "image"

    def fields_of(self, settings: dict[str, Any]) -> tuple[Field, ...]:
        return (Field("image", "image"),)

    def checked(self, data: bytes) -> dict[str, Any]:
        pictures.check(data)
        return {}

    def sample_of(self, chunk: Chunk) -> Sample:
        return {"image": pictures.pixels_of(chunk.data)}


FORMAT: Format = Images()
