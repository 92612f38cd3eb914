"""The built-in adapter, with a trial before each step that must give what the step then gives."""

import torch

from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.health.repeats import backup
from distroml.runtime.training.health.shard_results import Recorder, RecordingCheck
from distroml.runtime.training.health.trials import places_elsewhere, trial
from distroml.runtime.worker import membership


class Trying(RecordingCheck):
    def before_step(self, shards):
        context, layout = self.context, self.context.dist.shards
        self.nodes = context.strategy.rank_context.layout.nodes
        nodes = [self.nodes[layout.owner_of(one)] for one in range(layout.count)]
        self.tried = trial(context, shards, places_elsewhere(nodes, [0] * layout.count))
        self.recorder = Recorder(context)

    def before_update(self, totals):
        for there, home in zip(self.tried, self.recorder.results(totals), strict=True):
            assert self.nodes[there.rank] != self.nodes[home.rank]
            assert (there.loss, there.gradients) == (home.loss, home.gradients)
            assert home.norm > 0


class Adapter(BuiltinAdapter):
    def set_up(self, dist):
        membership.checks_of = lambda context: [Trying(context)]


class OwnStep(Adapter):
    """Logs each copy of its whole state."""

    def set_up(self, dist):
        super().set_up(dist)
        copy = backup.copy_state
        backup.copy_state = lambda *given: print("copies its state", flush=True) or copy(*given)

    def train_step(self, state, batch, dist):
        return super().train_step(state, batch, dist)


class Crowded(OwnStep):
    """Its GPU is full."""

    def set_up(self, dist):
        super().set_up(dist)
        torch.accelerator.get_memory_info = lambda device: (0, 2**34)
