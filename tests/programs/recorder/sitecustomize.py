"""Prints the samples that reach the model in each update, without any of DistroML's knowledge of loaders.

The folder ``RECORDER`` gets each rank's latest weights. While it has a file ``hold-RANKS``, a process of that many ranks waits
after ``HELD_AFTER`` updates of its own.
"""

import json
import os
import sys
import threading
import zlib

HELD_AFTER = 3
POLL_S, PACE_S = 0.05, 2.0
"""A process that was held takes ``PACE_S`` for each later step, so that it ends for its launcher before it runs out of steps."""


def say(kind, **values):
    place = {"rank": int(os.environ["RANK"]), "ranks": int(os.environ["WORLD_SIZE"])}
    os.write(1, f"\nrecorded {kind} {json.dumps(place | values)}\n".encode())


def is_dry():
    rank = sys.modules.get("_distroml_inside.rank")
    return rank is not None and rank.current.is_dry


def watch():
    import torch
    from torch.nn.modules import module as modules
    from torch.optim import optimizer as optimizers
    from torch.utils._pytree import tree_leaves

    depth, count, is_paced, before, rows = 0, 0, False, 0.0, []

    def hold():
        nonlocal is_paced
        path = os.path.join(os.environ["RECORDER"], f"hold-{os.environ['WORLD_SIZE']}")
        if count == HELD_AFTER and os.path.exists(path):
            is_paced = True
            say("hold")
            while os.path.exists(path):
                threading.Event().wait(POLL_S)
        if is_paced:
            threading.Event().wait(PACE_S)

    def note(arguments, named):
        leaves = tree_leaves([named.get("input_ids"), arguments])
        inputs, mask = next(filter(torch.is_tensor, leaves)), named.get("attention_mask")
        for at, row in enumerate(inputs):
            unpadded = row if mask is None else row[mask[at].bool()]
            rows.append(zlib.crc32(unpadded.double().numpy(force=True).tobytes()))

    def call(module, *arguments, **named):
        nonlocal depth
        is_training = not depth and torch.is_grad_enabled()
        if is_training and any(True for _ in module.parameters()) and not is_dry():
            if not rows:
                hold()
            note(arguments, named)
        depth += 1
        try:
            return plain(module, *arguments, **named)
        finally:
            depth -= 1

    def weights_of(optimizer):
        found = [one.detach() for group in optimizer.param_groups for one in group["params"]]
        local = [getattr(one, "_local_tensor", one).flatten() for one in found]
        return torch.cat(local).double().numpy(), hasattr(found[0], "_local_tensor")

    def begin_update(optimizer, *_):
        nonlocal before
        before = float(abs(weights_of(optimizer)[0]).sum())

    def end_update(optimizer, *_):
        nonlocal count
        if not rows:  # an optimizer around the real one, or a dry step
            return
        count += 1
        weights, is_sharded = weights_of(optimizer)
        weights.tofile(os.path.join(os.environ["RECORDER"], f"weights-{os.environ['RANK']}"))
        sums = [before, float(abs(weights).sum())]
        rate = float(optimizer.param_groups[0]["lr"])
        say("step", count=count, rows=rows, rate=rate, sums=sums, is_sharded=is_sharded)
        rows.clear()

    plain, modules.Module._call_impl = modules.Module._call_impl, call
    optimizers.register_optimizer_step_pre_hook(begin_update)
    optimizers.register_optimizer_step_post_hook(end_update)


class AfterOptimizers:
    """A finder that calls ``watch`` when torch imports Adam, and thus has the base of its optimizers."""

    def find_spec(self, name, *_):
        if name == "torch.optim.adam":
            sys.meta_path.remove(self)
            watch()


sys.meta_path.insert(0, AfterOptimizers())
