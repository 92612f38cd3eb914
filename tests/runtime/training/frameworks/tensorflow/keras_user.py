"""``JOB FILE``: exports the example's job with the command line, and prints how the file does on the held-out digits."""

import json
import sys

import keras

from distroml.cli.main import run
from examples.frameworks.keras_digits import Digits


def main():
    job, file = sys.argv[1:]
    assert run(["checkpoint", "export", job, "--output", file]) == 0
    model = keras.saving.load_model(file)
    found = model.evaluate(*Digits().build_holdout(None), verbose=0, return_dict=True)
    print(json.dumps(found | {"steps": int(model.optimizer.iterations.numpy())}), flush=True)
