"""Names that people's code imports, subclasses or is given: signatures, attributes, constants and kinds of errors."""

from __future__ import annotations

import ast
import dataclasses
import importlib
import inspect
import re
import textwrap
from collections.abc import Iterator
from functools import cached_property
from types import FunctionType, ModuleType
from typing import Any, get_overloads, get_type_hints, is_typeddict

import msgspec

import distroml
from distroml.client import types
from distroml.runtime.datasets.reading.batches import Batches
from distroml.runtime.datasets.reading.dataset import Dataset

MODULES = (
    "distroml",
    "distroml.client",
    "distroml.errors",
    "distroml.spec",
    "distroml.local_cluster",
)
_OTHER_RESPONSES = {"DoctorReport", "NewToken", "NoContent", "StreamMessage", "WrittenBackup"}
"""Each is a ``TypedDict`` of the client's own, or a union of generated ones."""
CATCHABLE = ("builtins", "distroml.errors")
"""Where classes of errors are from that people name in ``except``."""
CALLED = frozenset({"__enter__", "__aenter__"})
"""Names with underscores that users call all the same."""
_OVERLOADED_LATER = {"CheckpointManager.save_async"}
"""Their first overload is what was recorded; the others return something else only for new kinds of arguments."""

NOT_FOR_USERS = {
    "Batches": "taken_by",
    "Checkpointing": "best_count sort_key",
    "Dataset": "first_ids ids_at members transforms",
    "DistroMLError": "title",
    "Dist": "attach begin_part begin_shard begin_step busy close end_part end_shard end_step has_mixed has_moved "
    "is_concluded is_halfway least_samples roll_back shards waited_s count_units counted describe_part rounds_alike "
    "calls can_go_back has_stepped has_undo on_backward on_drop on_further_shard restored_values scaling trained_names way_back "
    "balance pace before_update drop_step has_gradients observing_tables on_shard posing_as trained units_of_pass",
    "FrameworkAdapter": "keep_first_values trained_beside",
    "Exchanges": "before_exchange check_generation collective_calls has_exchanged intercepting_collectives runtime_group",
    "Group": "all_gather_parts all_reduce_in_order duplex host on post ranks recv recv_async reduce_scatter send send_async sub transfer wait_for",
    "JobSpec": "backend saves",
    "RankGroup": "abort accompany all_gather_async all_gather_into blocked_since_s break_off broken broken_at close confirm enter "
    "generation leave on_abort open store waiting patience_s timeout_s "
    "bytes_sent count_parts count_ring count_sent device_group duplex is_closed sent_to threads traffic wait_for wait_for_slowest",
    "TrainState": "become built exchanges_after_moving gradients loss_scale",
    "WorkerPlan": "arithmetic blob_dir control_path datasets environments_dir join run_dir secrets secrets_dir stores",
}
"""Public members by class that only the runtime uses, or that only people read."""

Entries = dict[str, dict[str, Any]]


def record() -> Entries:
    """Each public name with what its users may rely on."""
    found: Entries = {}
    for name in MODULES:
        module = importlib.import_module(name)
        for one in sorted(_exported(module)):
            found |= _entries(f"{name}.{one}", getattr(module, one))
    run = get_type_hints(distroml.elastic)["return"]
    for name, kind in (("run", run), ("dataset", Dataset), ("dataset.batches()", Batches)):
        found |= {f"{name}.{one}": what for one, what in sorted(_members(kind))}
    return found | _given_to_adapters()


def _given_to_adapters() -> Entries:
    """What the runtime makes and adapters only use: ``dist``, its group, and the plan of the process."""
    adapter = distroml.FrameworkAdapter
    dist = get_type_hints(adapter.set_up)["dist"]
    found: Entries = {}
    for name, kind in (
        ("dist", dist),
        ("dist.group", get_type_hints(dist.group.fget)["return"]),
        ("plan", get_type_hints(adapter.init_distributed)["plan"]),
    ):
        found |= {f"{name}.{one}": what for one, what in sorted(_members(kind))}
    return found


def _exported(module: ModuleType) -> set[str]:
    """What type checkers take for exported: ``__all__``, else what is defined there or imported ``as`` itself."""
    if hasattr(module, "__all__"):
        return {*module.__all__}
    names: set[str] = set()
    for line in ast.parse(inspect.getsource(module)).body:
        match line:
            case ast.ClassDef(name=name) | ast.FunctionDef(name=name):
                names.add(name)
            case ast.ImportFrom(names=imported):
                names |= {one.name for one in imported if one.asname == one.name}
            case ast.Assign(targets=targets):
                names |= {one.id for one in targets if isinstance(one, ast.Name)}
            case ast.AnnAssign(target=ast.Name(id=name)):
                names.add(name)
    return {name for name in names if not name.startswith("_")}


def _entries(name: str, value: Any) -> Entries:
    if inspect.isfunction(value):
        return {name: {"call": _signature(value)}}
    if not inspect.isclass(value):
        return {name: {}}
    is_record = dataclasses.is_dataclass(value) or issubclass(value, msgspec.Struct)
    fields = _fields(value) if is_record else []  # its signature has them
    members = {one: what for one, what in _members(value) if one not in fields}
    entry: dict[str, Any] = (
        _error(value) if issubclass(value, BaseException) else {"call": _signature(value)}
    )
    if not is_record and (constants := _constants(value)):
        entry["values"] = constants
    return {name: entry} | {f"{name}.{one}": members[one] for one in sorted(members)}


def _error(kind: type[BaseException]) -> dict[str, Any]:
    """What ``except`` catches it, and how to make one where its class says so itself."""
    bases = [one for one in kind.__mro__[1:] if issubclass(one, Exception)]
    entry: dict[str, Any] = {"is": [one.__name__ for one in bases if one.__module__ in CATCHABLE]}
    return entry | ({"call": _signature(kind)} if "__init__" in vars(kind) else {})


def _constants(kind: type) -> dict[str, Any]:
    found = {name: inspect.getattr_static(kind, name) for name in dir(kind)}
    return {
        name: value
        for name, value in found.items()
        if isinstance(value, (bool, int, float, str)) and _is_for_users(name, kind)
    }


def _members(kind: type) -> Iterator[tuple[str, dict[str, Any]]]:
    """Methods and attributes; those of errors are told of the class that has them first."""
    family = [kind] if issubclass(kind, BaseException) else reversed(kind.__mro__)
    for one in family:
        if one.__module__.startswith("distroml"):
            yield from ((field, {}) for field in _fields(one) if _is_for_users(field, kind))
            for member, value in vars(one).items():
                if _is_for_users(member, kind):
                    yield from _member(member, value, kind)


def _member(name: str, value: Any, kind: type) -> Iterator[tuple[str, dict[str, Any]]]:
    match value:
        case FunctionType():
            way = "override" if kind is distroml.FrameworkAdapter else "call"
            yield name, {way: _signature(value, bound=True)}
        case classmethod() | staticmethod():
            yield name, {"call": _signature(getattr(kind, name))}
        case property() | cached_property():
            yield name, {}


def _is_for_users(member: str, kind: type) -> bool:
    return member in CALLED or not (member.startswith("_") or member in _hidden(kind))


def _hidden(kind: type) -> set[str]:
    return {name for one in kind.__mro__ for name in NOT_FOR_USERS.get(one.__name__, "").split()}


def _fields(kind: Any) -> list[str]:
    """Attributes that an object has from its ``__init__`` on."""
    if issubclass(kind, msgspec.Struct):
        return list(kind.__struct_fields__)
    if dataclasses.is_dataclass(kind):
        return [one.name for one in dataclasses.fields(kind)]
    if "__init__" not in vars(kind):
        return []
    tree = ast.parse(textwrap.dedent(inspect.getsource(kind.__init__)))
    return [
        one.attr
        for one in ast.walk(tree)
        if isinstance(one, ast.Attribute)
        and isinstance(one.ctx, ast.Store)
        and isinstance(one.value, ast.Name)
        and one.value.id == "self"
    ]


class _AsIs(str):
    """Text that a signature shows without quotes."""

    __repr__ = str.__str__


def _signature(function: Any, *, bound: bool = False) -> str:
    """As Python writes it, without ``self``; a default that is no plain value is shown as an ellipsis."""
    if getattr(function, "__qualname__", "") in _OVERLOADED_LATER:
        function = get_overloads(function)[0]
    signature = inspect.signature(function)
    hidden = _hidden(function) if inspect.isclass(function) else ()
    parameters = [_plain(one) for one in signature.parameters.values() if one.name not in hidden]
    returns = signature.return_annotation
    if isinstance(returns, str):
        returns = _AsIs(_with_plain_responses(returns))
    text = str(signature.replace(parameters=parameters[bound:], return_annotation=returns))
    return f"async {text}" if inspect.iscoroutinefunction(function) else text


def _with_plain_responses(annotation: str) -> str:
    """With ``Json`` for each typed response, also inside a list, a stream or a union."""
    plain = re.sub(r"[\w.]+", lambda name: "Json" if _is_response(name[0]) else name[0], annotation)
    return plain.replace("Json | Json", "Json")


def _is_response(annotation: str) -> bool:
    """Such a ``TypedDict`` is a ``dict`` to its callers; the record of the API has its keys, and its name may change."""
    module, _, name = annotation.partition(".")
    is_generated = module == "types" and is_typeddict(getattr(types, name, None))
    return is_generated or annotation in _OTHER_RESPONSES


def _plain(one: inspect.Parameter) -> inspect.Parameter:
    if isinstance(one.annotation, str):
        one = one.replace(annotation=_AsIs(one.annotation))
    else:  # of a Struct: the record of specifications has its fields
        one = one.replace(annotation=inspect.Parameter.empty)
    if one.default is one.empty or isinstance(one.default, (int, float, str, tuple, type(None))):
        return one
    return one.replace(default=_AsIs("..."))
