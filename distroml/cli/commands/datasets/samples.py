"""Terminal preview of dataset samples, with sanitized text and thumbnails of images."""

from __future__ import annotations

import base64
import io
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING

from distroml.cli.terminal import has_colours, note, say
from distroml.common.text.sizes import size

if TYPE_CHECKING:
    from distroml.client import types

THUMBNAIL_PIXELS = 24
"""Length of a thumbnail's longer side. A character cell shows two pixels, one above the other."""
MAX_NAME_COLUMN = 24
_UPPER_HALF = "\u2580"


def print_samples(page: types.Preview) -> None:
    """Print the response of ``GET /api/datasets/{name}/samples``."""
    draws = has_colours() and (sys.stdout.encoding or "").lower().startswith("utf")
    for index, sample in enumerate(page["samples"]):
        if index:
            say()
        where = f"{sample['file']}, sample {sample['number']}, {size(sample['size_bytes'])}"
        say(f"#{sample['id']} ({where})")
        width = min(MAX_NAME_COLUMN, max(map(len, sample["values"]), default=0))
        for name, value in sample["values"].items():
            first, *more = (value["text"] + (" …" if value["truncated"] else "")).split("\n")
            indent = " " * (width + 4)
            say(f"  {name:<{width}}  {first}")
            for line in more:
                say(indent + line)
            for line in picture(value["thumbnail"]) if draws and value["thumbnail"] else ():
                sys.stdout.write(f"{indent}{line}\n")
    if page["truncated"]:
        note("Further samples did not fit into the response; use --at to continue from any id.")


def picture(data_url: str) -> Iterator[str]:
    """Render an image as lines of coloured blocks.

    Yields nothing if Pillow is not installed or cannot read the image.
    """
    try:
        from PIL import Image

        image = Image.open(io.BytesIO(base64.b64decode(data_url.partition(",")[2]))).convert("RGB")
    except (ImportError, OSError, ValueError):
        return
    image.thumbnail((THUMBNAIL_PIXELS, THUMBNAIL_PIXELS))
    data = image.tobytes()
    pixels = [";".join(map(str, data[at : at + 3])) for at in range(0, len(data), 3)]
    rows = [pixels[at : at + image.width] for at in range(0, len(pixels), image.width)]
    for top in range(0, len(rows), 2):
        below = [f"48;2;{pixel}" for pixel in rows[top + 1]] if top + 1 < len(rows) else None
        cells = zip(rows[top], below or ["49"] * image.width, strict=True)
        yield "".join(f"\x1b[38;2;{up};{down}m{_UPPER_HALF}" for up, down in cells) + "\x1b[0m"
