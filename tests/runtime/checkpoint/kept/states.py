"""Writes what a rank captures straight into a state directory, without a launcher."""

from distroml.runtime.checkpoint.kept import format, weights
from distroml.runtime.checkpoint.kept.folder import StateFolder
from distroml.runtime.script.inside.restore.rollback.blobs.tensors import State
from distroml.runtime.script.inside.state.capture.digests import digests_of
from distroml.runtime.script.inside.state.inventory import Accessors, Inventory
from distroml.runtime.training.state.values.tensor_bytes import tensor_view


def state_of(optimizer=None, others=dict, **models):
    own = {"others": Accessors(others, lambda saved: None)}
    optimizers = [optimizer] if optimizer else []
    return State(Inventory([*models.values()], optimizers, own, names=[*models]))


def keep(place, state, step=1, rank=0, rank_count=1):
    captured = state.capture()
    digests = digests_of(captured.tensors)
    outline = memoryview(captured.outline(digests))
    pairs = zip(digests, captured.tensors, strict=True)
    blobs = {digest: tensor_view(tensor) for digest, tensor in pairs if tensor.numel()}
    blobs[first := weights.digest_of(outline)] = outline
    name, sizes = format.StateName(1, 1, step, step), {key: len(blobs[key]) for key in blobs}
    layout = format.lay_out(name, format.Origin(version="0"), first, sizes, None)
    files = {path: [blobs[key] for key in keys] for path, keys in layout.new_packs.items()}
    own = [format.encode(layout.header), *(blobs[key] for key in layout.small)]
    files[format.rank_path(name, rank, rank_count)] = own
    StateFolder(str(place)).create(files, lambda: None)
