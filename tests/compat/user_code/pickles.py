"""``python pickles.py ACTION FILE``: writes pickles as ``distroml.submit`` of the importable version does, or reads them."""

from __future__ import annotations

import importlib
import inspect
import json
import pickle
import sys
from pathlib import Path
from typing import Any

import cloudpickle
import msgspec

import distroml

SPEC = {
    "name": "all-parts",
    "entrypoint": "paced:Paced",
    "resources": {"workers": 2},
    "distributed": {"strategy": "ddp"},
    "tracking": {"mlflow": {"url": "http://127.0.0.1"}},
}


def _dumps(value: object) -> bytes:
    functions = sys.modules[distroml.submit.__module__].functions
    return bytes(getattr(functions, "dumps", cloudpickle.dumps)(value))


def _public() -> dict[str, Any]:
    """Classes and functions that users import, and the classes of a specification's parts."""
    found = {}
    for name in ("distroml", "distroml.client", "distroml.errors", "distroml.spec"):
        module = importlib.import_module(name)
        source = inspect.getsource(module)
        for one in getattr(module, "__all__", None) or dir(module):
            value = getattr(module, one)
            home = getattr(value, "__module__", "")
            is_exported = hasattr(module, "__all__") or home == name or f"{one} as {one}" in source
            if is_exported and not one.startswith("_") and home.startswith("distroml"):
                found[f"{name}:{one}"] = value
    _add_parts(msgspec.inspect.type_info(distroml.JobSpec), found)
    return {name: one for name, one in found.items() if hasattr(one, "__qualname__")}


def _add_parts(kind: Any, found: dict[str, Any]) -> None:
    if isinstance(kind, msgspec.inspect.StructType | msgspec.inspect.EnumType):
        found[f"part:{kind.cls.__name__}"] = kind.cls
    if isinstance(kind, msgspec.Struct):
        kind = msgspec.structs.astuple(kind)
    if isinstance(kind, tuple):
        for inner in kind:
            _add_parts(inner, found)


def _spec() -> distroml.JobSpec:
    return msgspec.convert(SPEC, distroml.JobSpec)


def write_names(file: Path) -> None:
    """Prints the module that defines each."""
    public = _public()
    file.write_bytes(pickle.dumps({name: _dumps(one) for name, one in public.items()}))
    print(json.dumps({name: one.__module__ for name, one in public.items()}))


def read_names(file: Path) -> None:
    """Prints the names that both versions have and whose pickles load as what they mean here."""
    pickles = pickle.loads(file.read_bytes())
    public = _public()
    both = sorted(pickles.keys() & public.keys())
    print(json.dumps([name for name in both if pickle.loads(pickles[name]) is public[name]]))


def write_spec(file: Path) -> None:
    file.write_bytes(_dumps(_spec()))


def read_spec(file: Path) -> None:
    print(pickle.loads(file.read_bytes()) == _spec())


def write_function(file: Path) -> None:
    """Pickle a function that uses each part of the loaded modules' names as an attribute, as in ``row.text``."""
    assert distroml.sweep
    loaded = [name for name in sys.modules if name.startswith("distroml.")]
    words = ".".join(sorted({word for name in loaded for word in name.split(".")}))
    scope = {"distroml": distroml, "__name__": "__main__"}
    exec(f"f = lambda row: row.{words} if row else distroml.errors.NotFound.__name__", scope)
    file.write_bytes(_dumps(scope["f"]))


def call_function(file: Path) -> None:
    print(pickle.loads(file.read_bytes())(None))


if __name__ == "__main__":
    # An editable install would supply the modules that the earlier version lacks.
    sys.meta_path[:] = [one for one in sys.meta_path if "__editable__" not in one.__module__]
    globals()[sys.argv[1]](Path(sys.argv[2]))
