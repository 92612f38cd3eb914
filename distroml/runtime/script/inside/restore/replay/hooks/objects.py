"""Replacements for torch's object collectives, each implemented as a single journaled collective.

Torch's versions send a size first, and pad with uninitialized memory. A newcomer could not replay that, and as the
source of a broadcast it would not get the value that the lost process had sent, such as the name of a log directory.
"""

from __future__ import annotations

import inspect
import io
import pickle
from collections.abc import Callable
from typing import Any

import torch.distributed as c10d
from torch import Tensor

from distroml.model.layout.obstacles import NoReplay
from distroml.runtime.script.inside.restore.replay.collectives.operation import (
    Kind,
    Operation,
    tensor_of,
)
from distroml.runtime.script.inside.restore.replay.hooks.group import WaitingGroup
from distroml.runtime.script.inside.restore.replay.session import session
from distroml.runtime.script.inside.state.capture.pickling import contents_of
from distroml.runtime.training.state.values.tensor_bytes import tensor_view


def arguments_of(function: Callable[..., Any], *arguments: Any, **named: Any) -> dict[str, Any]:
    """Return the arguments of a call to ``function`` by name, including defaults."""
    bound = inspect.signature(function).bind(*arguments, **named)
    bound.apply_defaults()
    return bound.arguments


def _broadcast(call: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
    options = arguments_of(call, *arguments, **named)
    if (group := _ours(options)) is None or None not in (options["src"], options["group_src"]):
        call(**options)
        return
    objects, root = options["object_list"], _root(group, options["src"], options["group_src"])
    operation = (
        _sending(list(objects), root)
        if group.rank() == root
        else Operation(Kind.OBJECTS, root=root)
    )

    def deliver(result: Tensor) -> None:
        if len(result) and not result.equal(operation.sent):
            for index, obj in enumerate(pickle.loads(tensor_view(result))):
                objects[index] = obj

    group.channel.submit(operation, deliver, lambda: call(**options), waits=True)


def _scatter(call: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
    """Implement ``scatter_object_list`` as a broadcast, so that any rank can replay the result for any other.

    Each rank unpickles only its own object.
    """
    options = arguments_of(call, *arguments, **named)
    shares, output = options["scatter_object_input_list"], options["scatter_object_output_list"]
    group = _ours(options)
    if group is None or not output or None not in (options["src"], options["group_src"]):
        call(**options)
        return
    root = _root(group, options["src"], options["group_src"])
    if group.rank() != root:
        operation = Operation(Kind.OBJECTS, root=root)
    elif shares is not None and len(shares) == group.size():
        sent = tensor_of(pickle.dumps([pickle.dumps(share) for share in shares]))
        operation = Operation(Kind.OBJECTS, sent, root, contents=contents_of(shares))
    else:
        raise ValueError(
            f"scatter_object_list needs one object for each of the {group.size()} ranks on its source rank."
        )

    def deliver(result: Tensor) -> None:
        if len(result):
            output[0] = pickle.loads(pickle.loads(tensor_view(result))[group.rank()])

    group.channel.submit(operation, deliver, lambda: call(**options), waits=True)


def _all_gather(call: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
    options = arguments_of(call, *arguments, **named)
    if (group := _ours(options)) is None:
        call(**options)
    else:
        _gather_into(options["object_list"], options["obj"], group, lambda: call(**options))


def _gather(call: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
    options = arguments_of(call, *arguments, **named)
    group, objects = _ours(options), options["object_gather_list"]
    # Let torch reject a list on a rank other than the destination, or a missing list there.
    if group and bool(objects) == (
        _root(group, options["dst"], options["group_dst"]) == group.rank()
    ):
        _gather_into(objects or [], options["obj"], group, lambda: call(**options))
    else:
        call(**options)


def _gather_into(
    objects: list[Any], own: object, group: WaitingGroup, plain: Callable[[], None]
) -> None:
    def deliver(result: Tensor) -> None:
        pickles = io.BytesIO(tensor_view(result))
        for rank in range(group.size() if objects else 0):
            objects[rank] = pickle.load(pickles)

    group.channel.submit(_sending(own, None), deliver, plain, waits=True)


def _ours(options: dict[str, Any]) -> WaitingGroup | None:
    """Return the group of a call with these arguments, or None if the call is left to torch."""
    group = options["group"] or c10d.group.WORLD
    if not isinstance(group, WaitingGroup):
        return None
    if options.get("weights_only"):  # from torch 2.14 on; ours would unpickle anything
        session.fall_back(NoReplay.WEIGHTS_ONLY())
        return None
    group.channel.drain()
    return None if group.channel.is_plain else group


def _root(group: WaitingGroup, in_world: int | None, in_group: int | None) -> int:
    if in_world is not None:
        return c10d.get_group_rank(group, in_world)
    return c10d.get_group_rank(group, 0) if in_group is None else in_group


def _sending(value: object, root: int | None) -> Operation:
    return Operation(
        Kind.OBJECTS, tensor_of(pickle.dumps(value)), root, contents=contents_of(value)
    )


HOOKS = {
    "broadcast_object_list": _broadcast,
    "scatter_object_list": _scatter,
    "all_gather_object": _all_gather,
    "gather_object": _gather,
}
