"""All of a ``.keras`` file but the numbers that training changes. Each checkpoint has it, so that an export needs no data."""

from __future__ import annotations

import base64
import json
import re
import tempfile
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import keras
import msgspec

from distroml.runtime.control.worker_side.error_text import summary_of
from distroml.runtime.training.frameworks.tensorflow import keras_compat
from distroml.runtime.training.frameworks.tensorflow.variables import names_of

VERSION = 1
_SHARED = re.compile(r'"shared_object_id": (\d+)')
_LAMBDA = '"class_name": "__lambda__"'


class NotSavable(Exception):
    """The model can be trained, but not be built again from a file."""


class Architecture(msgspec.Struct, frozen=True):
    """Stored as MessagePack, compressed, in Base64."""

    version: int
    config: str
    """As Keras serializes a compiled model."""
    weights: list[str]
    """The names of ``model.weights`` in a checkpoint."""
    trainable: list[bool]
    """For each of them; the config has that only for whole layers."""
    slots: list[str]
    """The names of the optimizer's variables."""
    assets: dict[int, dict[str, bytes]]
    """Files such as a vocabulary, by the position of their layer."""


def describe(model: keras.Model) -> str:
    """The same text in each process.

    Raises:
        NotSavable: says why.
    """
    try:
        with keras_compat.sharing_objects():
            config = json.dumps(keras.saving.serialize_keras_object(model))
        layers = enumerate(keras_compat.layers_in(model))
        assets = {place: _assets_of(one) for place, one in layers if hasattr(one, "save_assets")}
    except Exception as error:  # the user's get_config may raise anything
        raise NotSavable(summary_of(error)) from error
    if _LAMBDA in config:
        raise NotSavable("the model has a Python lambda. Use a named function or a layer.")
    for layer in keras_compat.layers_in(model):
        if _saves_more_than_weights(layer):
            raise NotSavable(f"the layer '{layer.name}' saves values that are none of its weights.")
    numbers: dict[str, int] = {}  # Keras's are addresses
    config = _SHARED.sub(
        lambda found: f'"shared_object_id": {numbers.setdefault(found[1], len(numbers) + 1)}',
        config,
    )
    architecture = Architecture(
        version=VERSION,
        config=config,
        weights=names_of(model.weights),
        trainable=[one.trainable for one in model.weights],
        slots=names_of(model.optimizer.variables),
        assets=assets,
    )
    packed = msgspec.msgpack.encode(architecture)
    return base64.b64encode(zlib.compress(packed)).decode()


def read(description: str) -> Architecture:
    """Raises NotSavable if a newer version has written it."""
    fields = msgspec.msgpack.decode(zlib.decompress(base64.b64decode(description)))
    if fields["version"] > VERSION:
        raise NotSavable("a newer DistroML has written the checkpoint. Upgrade this one.")
    return msgspec.convert(fields, Architecture)


def rebuild(architecture: Architecture, custom_objects: Mapping[str, Any]) -> keras.Model:
    """The compiled model, with new weights. Keras refuses a config that has code in it."""
    config = json.loads(architecture.config)
    compiled = config.pop("compile_config")  # its optimizer is built for what is trainable
    with keras_compat.sharing_objects(), keras.saving.custom_object_scope(dict(custom_objects)):
        model = keras.saving.deserialize_keras_object(config, safe_mode=True)
        for weight, is_trainable in zip(model.weights, architecture.trainable, strict=False):
            weight.trainable = is_trainable
        model.compile_from_config(compiled)
    layers = keras_compat.layers_in(model)
    for place, files in architecture.assets.items():
        with tempfile.TemporaryDirectory() as folder:
            for name, content in files.items():
                Path(folder, Path(name).name).write_bytes(content)
            layers[place].load_assets(folder)
    return model


def _saves_more_than_weights(layer: keras.Layer) -> bool:
    is_keras_own = layer.save_own_variables.__module__.partition(".")[0] == "keras"
    return not is_keras_own or getattr(layer, "output_mode", None) == "tf_idf"


def _assets_of(layer: keras.Layer) -> dict[str, bytes]:
    with tempfile.TemporaryDirectory() as folder:
        layer.save_assets(folder)
        return {one.name: one.read_bytes() for one in sorted(Path(folder).iterdir())}
