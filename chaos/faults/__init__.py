"""The functions that inject and heal faults, with one module per fault family."""

from __future__ import annotations

from chaos.faults import cluster, disk, network, pool, process, script, silent, store, time
from chaos.faults.strike import Inflict

INFLICT: dict[str, Inflict] = {
    **process.INFLICT,
    **script.INFLICT,
    **network.INFLICT,
    **disk.INFLICT,
    **store.INFLICT,
    **time.INFLICT,
    **cluster.INFLICT,
    **silent.INFLICT,
    **pool.INFLICT,
}
"""The injection function of each fault kind, by name."""
