"""Serializes a Keras model without its weights. Checkpoints store this so that exports need no data."""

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

from distroml.common.decoders import convert, decode_msgpack
from distroml.runtime.control.worker_side.error_text import summary_of
from distroml.runtime.training.frameworks.tensorflow import keras_compat
from distroml.runtime.training.frameworks.tensorflow.variables import names_of

VERSION = 1
_SHARED = re.compile(r'"shared_object_id": (\d+)')
_LAMBDA = '"class_name": "__lambda__"'


class NotSavable(Exception):
    """Raised when a model can be trained but cannot be rebuilt from a file."""


class Architecture(msgspec.Struct, frozen=True):
    """A Keras model's config, variable names and assets, stored as Base64 of compressed MessagePack."""

    version: int
    config: str
    """The compiled model, serialized to JSON by Keras."""
    weights: list[str]
    """The names of ``model.weights`` in a checkpoint."""
    trainable: list[bool]
    """Whether each weight is trainable. The config records this only for whole layers."""
    slots: list[str]
    """The names of the optimizer's variables."""
    assets: dict[int, dict[str, bytes]]
    """Files such as a vocabulary, by the position of their layer."""


def describe(model: keras.Model) -> str:
    """Serialize the model's architecture to a string that is identical in every process.

    Raises:
        NotSavable: the model could not be rebuilt from its config.
    """
    try:
        with keras_compat.sharing_objects():
            config = json.dumps(keras.saving.serialize_keras_object(model))
        layers = enumerate(keras_compat.layers_in(model))
        assets = {
            place: _assets_of(layer) for place, layer in layers if hasattr(layer, "save_assets")
        }
    except Exception as error:  # the user's get_config may raise anything
        raise NotSavable(summary_of(error)) from error
    if _LAMBDA in config:
        raise NotSavable("the model has a Python lambda. Use a named function or a layer.")
    for layer in keras_compat.layers_in(model):
        if _saves_more_than_weights(layer):
            raise NotSavable(f"the layer '{layer.name}' saves values that are none of its weights.")
    numbers: dict[str, int] = {}  # Keras uses memory addresses as IDs
    config = _SHARED.sub(
        lambda found: f'"shared_object_id": {numbers.setdefault(found[1], len(numbers) + 1)}',
        config,
    )
    architecture = Architecture(
        version=VERSION,
        config=config,
        weights=names_of(model.weights),
        trainable=[weight.trainable for weight in model.weights],
        slots=names_of(model.optimizer.variables),
        assets=assets,
    )
    packed = msgspec.msgpack.encode(architecture)
    return base64.b64encode(zlib.compress(packed)).decode()


def read(description: str) -> Architecture:
    """Parse the output of ``describe``. Raise ``NotSavable`` if a newer version wrote it."""
    fields = decode_msgpack(zlib.decompress(base64.b64decode(description)))
    if fields["version"] > VERSION:
        raise NotSavable("a newer DistroML has written the checkpoint. Upgrade this one.")
    return convert(fields, Architecture)


def rebuild(architecture: Architecture, custom_objects: Mapping[str, Any]) -> keras.Model:
    """Rebuild the compiled model with fresh weights. Keras rejects a config that contains code."""
    config = json.loads(architecture.config)
    compiled = config.pop("compile_config")  # compiled below, once the trainable weights are known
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
        return {path.name: path.read_bytes() for path in sorted(Path(folder).iterdir())}
