"""The vote before an update, which lets pieces change in place.

A failure can leave some ranks before a step and others after it. Pieces of two versions make no state, and a copy of the
older version in each step would cost the memory that sharding saves. So each rank first says that it has all that its update
needs, and waits until the others have said so:

- A rank that is cut off before it votes rolls back. Then no rank has heard all votes.
- A rank that hears all votes updates in place. Then no rank rolls back.
- A rank that is cut off in between cannot know which it is. It copies its pieces, updates, and has both versions.
"""

from __future__ import annotations

import copy

from distroml.runtime.training.group.process_group import RankGroup
from distroml.runtime.training.group.rendezvous import CollectiveBroken
from distroml.runtime.training.state.train_state import StateBlob


def all_will_update(group: RankGroup) -> bool:
    """Vote. False: this rank is in doubt; it must keep the older version and finish the step all the same."""
    try:
        group.barrier()
    except CollectiveBroken:
        return False
    return True


def copy_of(blob: StateBlob) -> StateBlob:
    """A copy in host memory, which training does not change."""
    tensors = {name: one.detach().to("cpu", copy=True) for name, one in blob.tensors.items()}
    return StateBlob(tensors, copy.deepcopy(blob.values), dict(blob.regions))
