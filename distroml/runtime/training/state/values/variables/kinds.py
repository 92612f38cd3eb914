"""Classifies objects by their class alone, since even ``isinstance`` may run the code of a lazy proxy."""

from __future__ import annotations

import array
import datetime
import functools
import random
import re
import sys
from argparse import Namespace
from collections import OrderedDict, UserDict, UserList, deque
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from pathlib import PurePath
from types import (
    BuiltinMethodType,
    FunctionType,
    GetSetDescriptorType,
    MemberDescriptorType,
    MethodType,
    MethodWrapperType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, Literal
from uuid import UUID

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, Sampler

from distroml.runtime.training.state.values.variables.user_code import OURS, is_user_code

MAX_CACHED_CLASSES = 4096
"""The size of the class cache, which is bounded because a script may define new classes in every step."""

SCALARS = frozenset((type(None), bool, int, float, complex, str, bytes))

Kind = Literal[
    "constant",  # cannot change: a number, an enum, a path, a date
    "array",  # of torch or numpy
    "generator",  # of random numbers
    "table",  # of pandas, Polars or Arrow, and other data that its library pickles
    "container",
    "scope",  # a module or a class
    "function",
    "method",  # also a partial function
    "record",  # its attributes are all its state: the user's objects, dataclasses, layers, datasets
    "library",  # its attributes may go together with native memory
    "opaque",
]

_CONSTANTS = (
    *(Enum, PurePath, Decimal, Fraction, UUID, range, slice, re.Pattern),
    *(datetime.date, datetime.time, datetime.timedelta, datetime.tzinfo),
    *(np.generic, np.dtype, torch.dtype, torch.device, torch.Size),
)
_GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
_CONTAINERS = (OrderedDict, dict, list, tuple, deque, set, frozenset)
_METHODS = (MethodType, BuiltinMethodType, MethodWrapperType, functools.partial)
_RECORDS = (nn.Module, Dataset, Sampler, SimpleNamespace, Namespace, UserDict, UserList)
_RECORDS_OF_LIBRARIES = {
    *("transformers.PreTrainedConfig", "transformers.PretrainedConfig"),
    "transformers.GenerationConfig",
    *("transformers.Cache", "transformers.CacheLayerMixin"),
    *("transformers.DataCollatorMixin", "diffusers.SchedulerMixin"),
}
_TABLES = {
    *("pandas.DataFrame", "pandas.Series", "pandas.Index", "pandas.ExtensionArray"),
    *("polars.DataFrame", "polars.Series", "numpy.MaskedArray", "numpy.matrix", "numpy.recarray"),
    *("pyarrow.Table", "pyarrow.Array", "pyarrow.ChunkedArray", "datasets.Table"),
}
_OF_LOADERS = ("base_dataloader", "dataset", "collate_fn", "sampler", "batch_sampler", "generator")
_OF_ARROW_DATASETS = ("_data", "_indices", "_fingerprint", "_format_kwargs")


@dataclass(frozen=True, slots=True)
class ClassInfo:
    """A class's category and attribute layout, as needed by the variable search."""

    kind: Kind
    module: str
    name: str
    package: str
    is_users: bool
    is_layer: bool
    """Whether the class derives from ``nn.Module``."""
    ancestors: frozenset[str]
    """The class and its bases, each as ``package.Name``."""
    defines: frozenset[str]
    """The names that the class and its bases define."""
    base: Any
    """The standard container or generator from which it derives. Only the methods of that are called."""
    dictionary: Any
    """The descriptor of an instance's ``__dict__``, if it has one."""
    slots: dict[str, Any]
    only: tuple[str, ...]
    """The only attributes that count as variables, or empty for no restriction."""


def _describe(cls: type) -> ClassInfo:
    bases = class_attribute(cls, "__mro__")[:-1]
    tables = [dict(class_attribute(base, "__dict__")) for base in bases]
    module, name = name_of(cls)
    ancestors = frozenset(
        f"{at.partition('.')[0]}.{base_name}" for at, base_name in map(name_of, bases)
    )
    defines = frozenset(key for table in tables for key in table)
    only: tuple[str, ...] = ()
    if issubclass(cls, DataLoader) or "accelerate.DataLoaderAdapter" in ancestors:
        only = _OF_LOADERS
    elif "datasets.DatasetInfoMixin" in ancestors and "datasets.Dataset" in ancestors:
        only = _OF_ARROW_DATASETS
    elif "torch.DistributedDataParallel" in ancestors:
        only = ("module",)
    native = GetSetDescriptorType, MemberDescriptorType
    dictionaries = [table["__dict__"] for table in tables if type(table.get("__dict__")) in native]
    return ClassInfo(
        kind="record" if only else _kind_of(cls, ancestors, tables),
        module=module,
        name=name,
        package=module.partition(".")[0],
        is_users=is_user_code(module),
        is_layer=issubclass(cls, nn.Module),
        ancestors=ancestors,
        defines=defines,
        base=next((base for base in (*_CONTAINERS, *_GENERATORS) if issubclass(cls, base)), None),
        dictionary=dictionaries[0] if dictionaries else None,
        slots={
            key: descriptor
            for table in tables
            if "__slots__" in table
            for key, descriptor in table.items()
            if type(descriptor) is MemberDescriptorType
        },
        only=only,
    )


_described = functools.lru_cache(MAX_CACHED_CLASSES)(_describe)
info_of: Callable[[type], ClassInfo] = _described
"""Describes a class, without running the code of its metaclass."""


def forget_classes() -> None:
    """Clear the class cache, after a change in what counts as user code."""
    _described.cache_clear()


def class_attribute(cls: type, name: str) -> Any:
    """Read an attribute that every class has, bypassing its metaclass."""
    return vars(type)[name].__get__(cls)


def name_of(cls: type) -> tuple[str, str]:
    """Return the module and the qualified name of a class."""
    try:
        module = class_attribute(cls, "__module__")
    except AttributeError:
        module = ""
    return module if type(module) is str else "", class_attribute(cls, "__qualname__")


def _kind_of(cls: type, ancestors: frozenset[str], tables: list[dict[str, Any]]) -> Kind:
    module = name_of(cls)[0]
    package, is_users = module.partition(".")[0], is_user_code(module)
    if cls in SCALARS or issubclass(cls, _CONSTANTS):
        return "constant"
    if ancestors & _TABLES or cls in (bytearray, array.array):
        return "table"
    if name_of(cls) == ("PIL.Image", "Image"):  # pickling a subclass would load its file
        return "table"
    if issubclass(cls, Tensor | np.ndarray):
        return "array"
    if issubclass(cls, _GENERATORS):
        return "opaque" if issubclass(cls, random.SystemRandom) else "generator"
    if issubclass(cls, ModuleType | type):
        return "scope"
    if cls is FunctionType:
        return "function"
    if cls in _METHODS:
        return "method"
    if issubclass(cls, _CONTAINERS):
        is_lazy = any(type(table.get("keys")) is FunctionType for table in tables)
        return "library" if is_lazy and not is_users else "container"
    is_native_proxy = any(type(table.get("__class__")) is GetSetDescriptorType for table in tables)
    if is_native_proxy or package in OURS:
        return "opaque"
    if is_users or issubclass(cls, _RECORDS) or ancestors & _RECORDS_OF_LIBRARIES:
        return "record"
    if package == "sentence_transformers" or any(
        "__dataclass_fields__" in table for table in tables
    ):
        return "record"
    return "opaque" if package in sys.stdlib_module_names else "library"
