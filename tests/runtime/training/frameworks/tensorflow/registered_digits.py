"""The example on a registered dataset, with a worker that dies. ``FILE``: writes the example's training samples there."""

import json
import sys
from pathlib import Path

from examples.frameworks.keras_digits import Digits
from tests.runtime.training.frameworks.dying import die_once


class Registered(Digits):
    def build_dataset(self, spec):
        return None


def deadly(sample, seed, epoch, number):
    if epoch == 3:
        die_once()
    return sample


def main():
    samples = zip(*Digits().build_dataset(None), strict=True)
    rows = ({"pixels": image.tolist(), "digit": int(digit)} for image, digit in samples)
    Path(sys.argv[1]).write_text("\n".join(map(json.dumps, rows)))
