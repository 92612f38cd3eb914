"""Faults of the processes that workers start for script jobs: those that train, and those that stand by."""

from __future__ import annotations

import signal

from msgspec.structs import replace

from chaos.faults import moments
from chaos.faults.process import kill, off, stop
from chaos.faults.strike import Inflict, Inflicted, Strike, told
from chaos.processes import Process, Role


async def signal_scripts(strike: Strike) -> Inflicted:
    """SIGKILL or SIGTERM of as many scripts as were drawn."""
    victims = await strike.processes(Role.SCRIPT, strike.choice("count"))
    return kill(strike, victims, signal.Signals[strike.choice("signal")])


async def stop_script(strike: Strike) -> Inflicted:
    """SIGSTOP of a script; its child goes on."""
    return stop(strike, await strike.processes(Role.SCRIPT, 1))


async def orphan_script(strike: Strike) -> Inflicted:
    """SIGKILL of the worker that would have ended a script and its child."""
    (script,) = await strike.processes(Role.SCRIPT, 1)
    return kill(strike, _worker_of(strike, script))


async def kill_in_save(strike: Strike) -> Inflicted:
    """A script, its worker or its node dies while a save is half written."""

    script = await moments.save(strike.cluster)
    whom = strike.choice("then")
    if whom == "node":
        done = off(strike, [strike.cluster.nodes[script.node]])
    else:
        done = kill(strike, [script] if whom == "script" else _worker_of(strike, script))
    return replace(done, during="save")


async def fail_standby(strike: Strike) -> Inflicted:
    """A standby process is killed or stopped, and then needed: the script that it is to replace is killed."""

    async def pairs() -> list[tuple[Process, Process]]:
        running = {one.parent: one for one in strike.cluster.processes(Role.SCRIPT)}
        waiting = strike.cluster.processes(Role.STANDBY)
        return [(one, running[one.parent]) for one in waiting if one.parent in running]

    standby, script = strike.one_of(await strike.soon(pairs), "script with a standby process")
    hit = stop if strike.planned.kind == "standby-stop" else kill
    done = hit(strike, [standby])
    script.kill()
    return replace(done, detail={**done.detail, "then": told([script])})


def _worker_of(strike: Strike, script: Process) -> list[Process]:
    return [one for one in strike.cluster.processes(Role.WORKER) if one.pid == script.parent]


INFLICT: dict[str, Inflict] = {
    "script-kill": signal_scripts,
    "script-stop": stop_script,
    "script-orphaned": orphan_script,
    "kill-in-save": kill_in_save,
    "standby-kill": fail_standby,
    "standby-stop": fail_standby,
}
