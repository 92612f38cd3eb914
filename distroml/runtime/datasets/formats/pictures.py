"""Image files as arrays, whichever format holds them: uint8 [height, width, 3], unless the dataset wants them otherwise.

Images lie at any depth of a sample, so formats do not hand the dataset's choice down: who asks for a sample sets it, with ``Taking``.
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
"""A small file can unpack to gigabytes. This is below the size at which pillow begins to warn."""
# Pillow knows many more, and starts other programs for some.
_KINDS = ("JPEG", "PNG", "WEBP", "GIF", "BMP", "TIFF", "PPM", "JPEG2000", "AVIF")
_ORIENTATION = 0x0112
SETTING: Final = "images"
"""The key of ``Parsing.images`` in a dataset's settings. RGB is not written there."""
FORMATS: Final = ("images", "webdataset", "parquet", "arrow", "mds")
"""Those that can hold images."""
_T = TypeVar("_T")


@dataclass
class Taking:
    """How images are taken, and what was met meanwhile.

    Args:
        how: as ``Parsing.images``.
    """

    how: str = "rgb"
    losses: set[str] = field(default_factory=set)
    """What RGB has not kept of the images that were checked."""
    files: list[tuple[Any, bytes]] | None = None
    """If it is a list, it gets each decoded image with its file."""

    def run(self, work: Callable[..., _T], *arguments: Any) -> _T:
        token = _taking.set(self)
        try:
            return work(*arguments)
        finally:
            _taking.reset(token)


_taking: ContextVar[Taking | None] = ContextVar("taking", default=None)


def taking() -> Taking:
    return _taking.get() or Taking()


def settings_of(how: str | None) -> dict[str, Any]:
    return {} if how in (None, "rgb") else {SETTING: how}


def loss_warnings(losses: Mapping[str, str]) -> list[str]:
    """The warning about ``Taking.losses``, each with a file that has it; none without them."""
    what = "; ".join(f"{loss} (first in {file})" for loss, file in sorted(losses.items()))
    advice = "For masks, depth maps and the like, give --images stored."
    return [f"Images are read as photographs, in RGB of 8 bits: {what}. {advice}"] if what else []


def pixels_of(data: bytes) -> Any:
    """By default the image upright and in RGB; of an animation, its first frame.

    Raises:
        Broken: these bytes are no whole image.
    """
    now = taking()
    if now.how == "bytes":
        return bytes(data)
    pixels = _decoded(data, least=False)
    if now.files is not None:
        now.files.append((pixels, bytes(data)))
    return pixels


def check(data: bytes) -> None:
    """Raise what ``pixels_of`` would. A JPEG is read to its end, but at an eighth of its size."""
    _decoded(data, least=True)


def raw_pixels_of(mode: str, width: int, height: int, data: bytes) -> NDArray[Any]:
    """The same for pixels that are not compressed. They have no file, so ``bytes`` gives them as stored."""
    _need_pillow()
    from PIL import Image

    _refuse_huge(width, height)
    image, now = Image.frombytes(mode, (width, height), data), taking()
    if now.how != "rgb":
        return _stored(image)
    now.losses.update(_losses(image))
    return _rgb_of(image)


def _stored(image: Image) -> NDArray[Any]:
    pixels = np.array(image)
    if image.mode == "1":  # pillow's truth is 255, which torch does not take for 1
        return np.not_equal(pixels.view(np.uint8), 0)
    return pixels.astype(pixels.dtype.newbyteorder("="), copy=False)


def _losses(image: Image) -> list[str]:
    """What ``_rgb_of`` does not keep."""
    if image.mode.startswith(("I", "F")):
        return ["16-bit, 32-bit and float values are scaled to 8 bits"]
    found = ["the numbers of a palette become its colours"] if image.mode in ("P", "PA") else []
    if image.has_transparency_data and image.convert("RGBA").getchannel("A").getextrema()[0] != 255:
        found.append("what is transparent is laid on white")
    return found


def _beyond_pillow(image: Image) -> str:
    """What an image that is not yet loaded has, and pillow's array of it would not."""
    if image.format != "MPO" and getattr(
        image, "is_animated", False
    ):  # a camera's MPO is one photo
        return "several frames"
    is_deep = any(";16" in str(tile[3]) for tile in getattr(image, "tile", ()))
    return "colours of 16 bits" if is_deep and len(image.getbands()) > 1 else ""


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


def _decoded(data: bytes, *, least: bool) -> NDArray[Any]:
    _need_pillow()
    from PIL import Image, UnidentifiedImageError

    try:
        image = Image.open(io.BytesIO(data), formats=_known_kinds())
        _refuse_huge(*image.size)
        now, beyond = taking(), ""
        if least:
            beyond = _beyond_pillow(image)
            image.draft(None, (1, 1))
        if beyond and now.how == "stored":
            raise Broken(f"the image has {beyond}, which only --images bytes keeps")
        image.load()
        if now.how != "rgb":
            return _stored(image)
        if least:
            now.losses.update(_losses(image), [f"{beyond} are not kept"] if beyond else [])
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
