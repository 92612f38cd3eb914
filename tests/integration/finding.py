"""The built-in adapter with one check only, which reports what the job's ``env`` says, when it says."""

from __future__ import annotations

import json
import time

import msgspec

from distroml.model.jobs.health import Anomaly
from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.health.check import Check
from distroml.runtime.worker import membership


class Scripted(Check):
    """``FINDINGS`` has anomalies; ``spoils`` is a step after which the state is damaged, and ``ranks`` are those that find it."""

    def after_step(self, totals):
        context, env = self.context, self.context.strategy.adapter.spec.env
        state, generation = context.run.state, context.group.generation
        time.sleep(float(env.get("PACE_S", 0)))
        for found in json.loads(env["FINDINGS"]):
            if found["generation"] != generation:
                continue
            if found.get("spoils") == state.step:
                for group in state.optimizer.param_groups:
                    group["lr"] *= 7
            if found["step"] == state.step and context.dist.rank in found.get("ranks", range(99)):
                context.report(msgspec.convert(found, Anomaly))


_MODELS = []


class Finding(BuiltinAdapter):
    def build_model(self, spec):
        if not _MODELS or "ONE_MODEL" not in spec.env:
            _MODELS[:] = [super().build_model(spec)]
        return _MODELS[0]

    def set_up(self, dist):
        membership.checks_of = lambda context: [Scripted(context)]
