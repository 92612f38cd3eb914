"""Decodes images for all formats, by default into uint8 arrays of shape [height, width, 3].

Images can be nested at any depth of a sample, so formats do not pass the decoding mode down. Instead, the caller that
requests a sample sets it in a context variable, with ``Taking``.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, TypeVar

import numpy as np
from numpy.typing import NDArray

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.formats.tally import Broken

if TYPE_CHECKING:
    from PIL.Image import Image

MAX_PIXELS = 80_000_000
"""The maximum image size, since a small file can decompress to gigabytes. It is below pillow's warning threshold."""
# Pillow supports many more formats, and starts external programs for some of them.
_KINDS = ("JPEG", "PNG", "WEBP", "GIF", "BMP", "TIFF", "PPM", "JPEG2000", "AVIF")
_ORIENTATION = 0x0112
SETTING: Final = "images"
"""The key of ``Parsing.images`` in a dataset's settings. It is omitted for the default, RGB."""
FORMATS: Final = ("images", "webdataset", "parquet", "arrow", "mds")
"""The formats that can contain images."""
_T = TypeVar("_T")


@dataclass
class Taking:
    """A context for decoding images, which sets the mode and collects information about them.

    Args:
        how: the decoding mode, with the same values as ``Parsing.images``.
    """

    how: str = "rgb"
    losses: set[str] = field(default_factory=set)
    """Descriptions of what conversion to RGB loses in the images checked so far."""
    files: list[tuple[Any, bytes]] | None = None
    """An optional list that collects each decoded image together with its encoded bytes."""

    def run(self, work: Callable[..., _T], *arguments: Any) -> _T:
        """Call ``work`` with this as the current image decoding context."""
        token = _taking.set(self)
        try:
            return work(*arguments)
        finally:
            _taking.reset(token)


_taking: ContextVar[Taking | None] = ContextVar("taking", default=None)


def taking() -> Taking:
    """Return the current image decoding context, or a default one."""
    return _taking.get() or Taking()


def settings_of(how: str | None) -> dict[str, Any]:
    return {} if how in (None, "rgb") else {SETTING: how}


def loss_warnings(losses: Mapping[str, str]) -> list[str]:
    """Return a warning about lossy RGB conversion, if any. ``losses`` maps each loss to an example file."""
    what = "; ".join(f"{loss} (first in {file})" for loss, file in sorted(losses.items()))
    advice = "For masks, depth maps and the like, give --images stored."
    return [f"Images are read as photographs, in RGB of 8 bits: {what}. {advice}"] if what else []


def pixels_of(data: bytes) -> Any:
    """Decode an image in the current mode, by default upright and in RGB. An animation yields its first frame.

    Raises:
        Broken: the data is not a complete image.
    """
    context = taking()
    if context.how == "bytes":
        return bytes(data)
    pixels = _decoded(data, least=False)
    if context.files is not None:
        context.files.append((pixels, bytes(data)))
    return pixels


def check(data: bytes) -> None:
    """Raise ``Broken`` if an image cannot be decoded. For speed, a JPEG is decoded at one eighth scale."""
    _decoded(data, least=True)


def raw_pixels_of(mode: str, width: int, height: int, data: bytes) -> NDArray[Any]:
    """Convert uncompressed pixels to an array. They have no encoded file, so mode ``bytes`` acts like ``stored``."""
    _need_pillow()
    from PIL import Image

    _refuse_huge(width, height)
    image, context = Image.frombytes(mode, (width, height), data), taking()
    if context.how != "rgb":
        return _stored(image)
    context.losses.update(_losses(image))
    return _rgb_of(image)


def _stored(image: Image) -> NDArray[Any]:
    pixels = np.array(image)
    if image.mode == "1":  # pillow stores True as 255, which torch does not treat as 1
        return np.not_equal(pixels.view(np.uint8), 0)
    return pixels.astype(pixels.dtype.newbyteorder("="), copy=False)


def _losses(image: Image) -> list[str]:
    """Describe the information that converting an image to RGB loses."""
    if image.mode.startswith(("I", "F")):
        return ["16-bit, 32-bit and float values are scaled to 8 bits"]
    losses = ["the numbers of a palette become its colours"] if image.mode in ("P", "PA") else []
    if image.has_transparency_data and image.convert("RGBA").getchannel("A").getextrema()[0] != 255:
        losses.append("what is transparent is laid on white")
    return losses


def _beyond_pillow(image: Image) -> str:
    """Name a feature of a not yet loaded image that pillow's array would lose, or return an empty string."""
    # A camera's MPO is one photo.
    if image.format != "MPO" and getattr(image, "is_animated", False):
        return "several frames"
    is_deep = any(";16" in str(tile[3]) for tile in getattr(image, "tile", ()))
    return "colours of 16 bits" if is_deep and len(image.getbands()) > 1 else ""


def _rgb_of(image: Image) -> NDArray[np.uint8]:
    """Convert an image to 8-bit RGB. Transparent areas turn white, since their hidden colors are often arbitrary."""
    if image.mode.startswith(("I", "F")):
        # Pillow would clip these to 255. Integers have 16 bits, and floats lie between 0 and 1.
        scale = 255 if image.mode == "F" else 1 / 257
        grey = np.nan_to_num(np.asarray(image) * scale).round().clip(0, 255).astype(np.uint8)
        rgb: NDArray[np.uint8] = np.repeat(grey[:, :, None], 3, axis=2)
        return rgb
    if image.has_transparency_data:
        from PIL import Image

        white = Image.new("RGBA", image.size, "white")
        image = Image.alpha_composite(white, image.convert("RGBA"))
    return np.array(image if image.mode == "RGB" else image.convert("RGB"))


def _decoded(data: bytes, *, least: bool) -> NDArray[Any]:
    _need_pillow()
    from PIL import Image, UnidentifiedImageError

    try:
        image = Image.open(io.BytesIO(data), formats=_known_kinds())
        _refuse_huge(*image.size)
        context, unsupported = taking(), ""
        if least:
            unsupported = _beyond_pillow(image)
            image.draft(None, (1, 1))
        if unsupported and context.how == "stored":
            raise Broken(f"the image has {unsupported}, which only --images bytes keeps")
        image.load()
        if context.how != "rgb":
            return _stored(image)
        if least:
            context.losses.update(
                _losses(image), [f"{unsupported} are not kept"] if unsupported else []
            )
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
            "Images need pillow, which is not installed: pip install '.[data]' in DistroML's repository"
        ) from None
