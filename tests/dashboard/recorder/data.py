"""The data and the code of the recorded jobs.

The digits are those of Alpaydin and Kaynak (UCI, 1998), as scikit-learn has them.
"""

from __future__ import annotations

import io
import shutil
import tarfile
from pathlib import Path

import numpy as np
from PIL import Image

TRAINING, HELD_OUT = "handwriting", "handwriting-val"
_PARTS = {TRAINING: np.split(np.arange(1536), 6), HELD_OUT: [np.arange(1536, 1797)]}


def write(folder: Path) -> None:
    """Makes ``code``, and a folder of WebDataset files in ``data`` for each dataset."""
    from sklearn.datasets import load_digits  # seconds, which the tests do without

    pixels, labels = load_digits(return_X_y=True)
    shutil.copytree(Path(__file__).with_name("code"), folder / "code")
    np.savez(folder / "code/digits.npz", pixels=pixels.astype(np.uint8), labels=labels)
    for name, parts in _PARTS.items():
        (folder / "data" / name).mkdir(parents=True)
        for number, ids in enumerate(parts):
            with tarfile.open(folder / "data" / name / f"part-{number}.tar", "w") as tar:
                for one in ids:
                    _add(tar, f"{one:04}.png", _png(pixels[one]))
                    _add(tar, f"{one:04}.cls", b"%d" % labels[one])


def _png(pixels: np.ndarray) -> bytes:
    file = io.BytesIO()
    Image.fromarray((pixels.reshape(8, 8) * 255 / 16).astype(np.uint8)).save(file, "png")
    return file.getvalue()


def _add(tar: tarfile.TarFile, name: str, body: bytes) -> None:
    member = tarfile.TarInfo(name)
    member.size = len(body)
    tar.addfile(member, io.BytesIO(body))
