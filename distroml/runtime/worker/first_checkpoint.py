"""Reads the weights of ``init_from.weights_only`` for user code that needs them before the ranks connect."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import TypeVar

from torch import Tensor, nn

from distroml.errors import CorruptCheckpoint
from distroml.model import Checkpoint
from distroml.runtime.checkpoint.format.manifest import MODEL_PREFIX
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.checkpoint.reader import read_manifest
from distroml.runtime.control.messages import Join, WorkerPlan
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.link import ControlLink
from distroml.runtime.storage.stores.opening import LOCAL, Stores
from distroml.runtime.training.checkpointing.checkpointer import read_regions, shapes_of
from distroml.runtime.training.state.initialization.initial_weights import OtherWeights
from distroml.runtime.training.state.modules.module_names import own_names, plain_names
from distroml.runtime.training.state.values.tensor_bytes import all_from_stored

T = TypeVar("T")


def first_checkpoint(plan: WorkerPlan, join: Join | None, link: ControlLink) -> OtherWeights | None:
    """Return a lazy loader for the weights of ``init_from.weights_only``, if the generation starts from them."""
    if join is None or join.checkpoint is None or not join.weights_only:
        return None
    return partial(_Weights, plan, join.checkpoint, link)


def supplied(
    read: Callable[[], T],
    plan: WorkerPlan,
    checkpoint: Checkpoint,
    link: ControlLink,
    check: Callable[[], None] = lambda: None,
) -> T:
    """Call ``read`` once the files of ``checkpoint`` are available, and return its result.

    For a node-local store, the agent first fetches the files from other nodes. A corrupt copy is fetched again once.
    """
    if plan.store_for(checkpoint.store) != LOCAL:
        return read()
    link.supply.need(checkpoint, check=check)
    try:
        return read()
    except CorruptCheckpoint as error:
        say(f"{error} Other nodes may have a good copy.")
        link.supply.need(checkpoint, mend=True, check=check)
        return read()


class _Weights(Mapping[str, Tensor]):
    """A lazy mapping from ``state_dict`` names to the checkpoint's weights that fit the model.

    ``StateRecovery`` later rejects a checkpoint with weights that do not fit.
    """

    def __init__(
        self, plan: WorkerPlan, checkpoint: Checkpoint, link: ControlLink, model: nn.Module
    ) -> None:
        self._plan, self._checkpoint, self._link = plan, checkpoint, link
        self._store = Stores(plan.store_dir, plan.stores).of(plan.store_for(checkpoint.store))
        read = partial(read_manifest, self._store, checkpoint)
        self._manifest = supplied(read, plan, checkpoint, link)
        plain, entries = plain_names(model), model.state_dict()
        own = {plain(name): name for name, value in entries.items() if isinstance(value, Tensor)}
        shapes = {
            name.removeprefix(MODEL_PREFIX): tensor.shape
            for name, tensor in shapes_of(self._manifest).items()
            if name.startswith(MODEL_PREFIX)
        }
        self._saved_as = {
            own[name]: MODEL_PREFIX + saved
            for saved, name in own_names(shapes, own).items()
            if name in own and entries[own[name]].shape == shapes[saved]
        }

    def __contains__(self, name: object) -> bool:
        return name in self._saved_as

    def __iter__(self) -> Iterator[str]:
        return iter(self._saved_as)

    def __len__(self) -> int:
        return len(self._saved_as)

    def __getitem__(self, name: str) -> Tensor:
        saved = self._saved_as[name]

        def wanted(candidate: str, shape: tuple[int, ...]) -> Region | None:
            return Region.whole(shape) if candidate == saved else None

        read = partial(read_regions, self._store, self._checkpoint, self._manifest, wanted)
        blob = supplied(read, self._plan, self._checkpoint, self._link)
        return all_from_stored(blob.tensors, blob.values.get("dtypes", {}))[saved]
