"""Faults that hit the running and standby processes of script jobs."""

from __future__ import annotations

import signal

from msgspec.structs import replace

from chaos.faults import moments
from chaos.faults.process import kill, off, stop
from chaos.faults.strike import Inflict, Inflicted, Strike, told
from chaos.processes import Process, Role


async def signal_scripts(strike: Strike) -> Inflicted:
    """Send SIGKILL or SIGTERM to the scheduled number of scripts."""
    victims = await strike.processes(Role.SCRIPT, strike.choice("count"))
    return kill(strike, victims, signal.Signals[strike.choice("signal")])


async def stop_script(strike: Strike) -> Inflicted:
    """Suspend a script with SIGSTOP. Its child keeps running."""
    return stop(strike, await strike.processes(Role.SCRIPT, 1))


async def orphan_script(strike: Strike) -> Inflicted:
    """SIGKILL a script's worker, so that the worker cannot clean up the script and its child."""
    (script,) = await strike.processes(Role.SCRIPT, 1)
    return kill(strike, _worker_of(strike, script))


async def kill_in_save(strike: Strike) -> Inflicted:
    """Kill a script, its worker or its node while a save is half written."""

    script = await moments.save(strike.cluster)
    target = strike.choice("then")
    if target == "node":
        inflicted = off(strike, [strike.cluster.nodes[script.node]])
    else:
        inflicted = kill(strike, [script] if target == "script" else _worker_of(strike, script))
    return replace(inflicted, during="save")


async def fail_standby(strike: Strike) -> Inflicted:
    """Kill or suspend a standby process, then kill the script that it is meant to replace."""

    async def pairs() -> list[tuple[Process, Process]]:
        running = {process.parent: process for process in strike.cluster.processes(Role.SCRIPT)}
        waiting = strike.cluster.processes(Role.STANDBY)
        return [
            (process, running[process.parent]) for process in waiting if process.parent in running
        ]

    standby, script = strike.one_of(await strike.soon(pairs), "script with a standby process")
    hit = stop if strike.planned.kind == "standby-stop" else kill
    inflicted = hit(strike, [standby])
    script.kill()
    return replace(inflicted, detail={**inflicted.detail, "then": told([script])})


def _worker_of(strike: Strike, script: Process) -> list[Process]:
    return [
        worker for worker in strike.cluster.processes(Role.WORKER) if worker.pid == script.parent
    ]


INFLICT: dict[str, Inflict] = {
    "script-kill": signal_scripts,
    "script-stop": stop_script,
    "script-orphaned": orphan_script,
    "kill-in-save": kill_in_save,
    "standby-kill": fail_standby,
    "standby-stop": fail_standby,
}
