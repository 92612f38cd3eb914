"""Image files as arrays uint8 [height, width, 3], whichever format holds them."""

from __future__ import annotations

import io
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.formats.tally import Broken

if TYPE_CHECKING:
    from PIL.Image import Image

MAX_PIXELS = 80_000_000
"""A small file can unpack to gigabytes. This is below the size at which pillow begins to warn."""
# Pillow knows many more, and starts other programs for some.
_KINDS = ("JPEG", "PNG", "WEBP", "GIF", "BMP", "TIFF", "PPM", "JPEG2000", "AVIF")
_ORIENTATION = 0x0112


def pixels_of(data: bytes) -> NDArray[np.uint8]:
    """The image upright and in RGB; of an animation, its first frame.

    Raises:
        Broken: these bytes are no whole image.
    """
    return _decoded(data, least=False)


def check(data: bytes) -> None:
    """Raise what ``pixels_of`` would. A JPEG is read to its end, but at an eighth of its size."""
    _decoded(data, least=True)


def raw_pixels_of(mode: str, width: int, height: int, data: bytes) -> NDArray[np.uint8]:
    """The same for pixels that are not compressed."""
    _need_pillow()
    from PIL import Image

    _refuse_huge(width, height)
    return _rgb_of(Image.frombytes(mode, (width, height), data))


def _rgb_of(image: Image) -> NDArray[np.uint8]:
    """What is transparent becomes white, as viewers show it; the colours below are often arbitrary."""
    if image.mode.startswith(("I", "F")):
        # Pillow would clip these to 255. Integers have 16 bits, and floats lie between 0 and 1.
        scale = 255 if image.mode == "F" else 1 / 257
        grey = np.nan_to_num(np.asarray(image) * scale).round().clip(0, 255).astype(np.uint8)
        return np.repeat(grey[:, :, None], 3, axis=2)
    if image.has_transparency_data:
        from PIL import Image

        white = Image.new("RGBA", image.size, "white")
        image = Image.alpha_composite(white, image.convert("RGBA"))
    return np.array(image if image.mode == "RGB" else image.convert("RGB"))


def _decoded(data: bytes, *, least: bool) -> NDArray[np.uint8]:
    _need_pillow()
    from PIL import Image, UnidentifiedImageError

    try:
        image = Image.open(io.BytesIO(data), formats=_known_kinds())
        _refuse_huge(*image.size)
        if least:
            image.draft(None, (1, 1))
        image.load()
        return _rgb_of(_upright(image))
    except UnidentifiedImageError:
        raise Broken("it is no image of a known kind" if data else "the image is empty") from None
    except (Broken, MemoryError):
        raise
    except Exception as error:  # pillow's readers raise all kinds
        raise Broken(f"the image cannot be decoded ({error})") from None


def _upright(image: Image) -> Image:
    from PIL import ImageOps

    try:
        is_upright = image.getexif().get(_ORIENTATION, 1) == 1
        return image if is_upright else ImageOps.exif_transpose(image)
    except MemoryError:
        raise
    except Exception:  # cameras write broken EXIF data beside good pixels
        return image


def _known_kinds() -> tuple[str, ...]:
    from PIL import Image

    Image.init()
    return tuple(kind for kind in _KINDS if kind in Image.OPEN)


def _refuse_huge(width: int, height: int) -> None:
    if width * height > MAX_PIXELS:
        raise Broken(f"the image has {width} x {height} pixels, and the limit is {MAX_PIXELS:,}")


def _need_pillow() -> None:
    try:
        import PIL  # noqa: F401
    except ModuleNotFoundError:
        raise InvalidDataset(
            "Images need pillow, which is not installed: pip install 'distroml[data]'"
        ) from None
