"""What a script's worker keeps from one generation to the next."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from distroml.runtime.control.messages import Rendezvous, WorkerPlan
from distroml.runtime.control.worker_side.link import ControlLink
from distroml.runtime.script.worker.memory.keeper import Keeper
from distroml.runtime.script.worker.memory.saver import StateSaver
from distroml.runtime.script.worker.processes.alarm import Alarm
from distroml.runtime.script.worker.processes.manager import ProcessManager
from distroml.runtime.script.worker.processes.orders import Orders
from distroml.runtime.script.worker.survivors.relay import Relay
from distroml.runtime.script.worker.survivors.warm import WarmRecovery

POLL_S = 0.2
"""How often a script is polled while nothing happens."""
IDLE_S = 10.0
"""How long a script may stand idle without its peers, before it counts as neither finishing its step nor saving."""


class WorkerContext(NamedTuple):
    """The objects that a script worker shares across all of its generations."""

    plan: WorkerPlan
    link: ControlLink
    orders: Orders
    alarm: Alarm
    manager: ProcessManager
    relay: Relay
    relayed: deque[Rendezvous]
    """Rendezvous keys of ``distroml.elastic`` that are queued for the agent.

    They are sent after the status, because the agent drops keys while it considers the rank to be training.
    """
    keeper: Keeper
    warm: WarmRecovery
    saver: StateSaver | None = None
