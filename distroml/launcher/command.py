"""The main function of ``distroml-run``, from parsing the command line to the exit code."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing

from distroml.errors import DistroMLError, InvalidSpec
from distroml.launcher import console, one_host, options, signals
from distroml.launcher.cluster import (
    Allotment,
    Cluster,
    Ended,
    Host,
    NoRendezvous,
    RendezvousRestart,
)
from distroml.launcher.console import FAILED_EXIT, USAGE_EXIT, say
from distroml.launcher.help_text import HELP
from distroml.launcher.private_node.handle import PrivateNode
from distroml.launcher.ranks.devices import count_ranks, cpus_of_ranks
from distroml.launcher.started_by.slurm import plan, step
from distroml.spec.frameworks.torchrun import Line


def main(arguments: Sequence[str]) -> int:
    """Run a command line, and return the exit code that torchrun would have."""
    _open_standard_streams()
    environ = dict(os.environ)
    try:
        line = options.parse(arguments, environ)
    except DistroMLError as error:
        say(error.detail)
        return USAGE_EXIT
    if line.help:
        console.write(1, HELP.encode())
        return 0
    return _exit_code_of(lambda: _start(line, arguments, environ))


def _exit_code_of(act: Callable[[], int]) -> int:
    """Call a function, and turn the errors that a user can cause into a message and an exit code."""
    try:
        return act()
    except signals.Signalled as received:
        say(f"ended by {received.number.name}")
    except (DistroMLError, OSError) as error:
        say(str(error))
    return FAILED_EXIT


def _start(line: Line, arguments: Sequence[str], environ: Mapping[str, str]) -> int:
    """Launch the line, after completing it from Slurm if that has started this process."""
    signals.raise_on(line.signals_to_handle)
    signals.leave_to_ranks(line.signals_to_handle)
    options.check_program(line)
    for notice in (*options.without_effect(line, environ), *options.unprotected(line)):
        say(notice)
    _share_ranks_within_a_job(line)

    def launch(line: Line, allotment: Allotment) -> int:
        return _exit_code_of(lambda: _launch_until_ended(line, environ, allotment))

    try:
        if own_step := step.current(environ):
            # Imported late, since it loads the rendezvous, which a run on one host does without.
            from distroml.launcher.started_by.slurm.task import SlurmTask

            return SlurmTask(line, arguments, own_step, environ).run(launch)
        console.tell(plan.outside_a_step(line, environ))
    except InvalidSpec as error:
        say(error.detail)
        return USAGE_EXIT
    return launch(line, Allotment())


def _share_ranks_within_a_job(line: Line) -> None:
    """Run as a single rank if every worker of a submitted job runs this command, as from a shell script."""
    if launchers := sys.modules.get("_distroml_inside.launchers"):
        ranks = count_ranks(line.nproc_per_node)
        launchers.share_ranks(line.command(sys.executable), line.nnodes, ranks)


def _launch_until_ended(line: Line, environ: Mapping[str, str], allotment: Allotment) -> int:
    after = None
    _forget_other_clusters()
    while True:
        try:
            return _launch(line, environ, allotment, after)
        except RendezvousRestart as again:
            say(str(again))
            after = again
        except Ended as end:
            say(str(end))
            return end.exit_code


def _forget_other_clusters() -> None:
    """Hide the user's logins and client settings from this process's client, which would fail on a stale one."""
    for name in [name for name in os.environ if name.startswith("DISTROML_")]:
        del os.environ[name]
    os.environ["DISTROML_CREDENTIALS_FILE"] = os.path.join(os.devnull, "absent")


def _launch(
    line: Line, environ: Mapping[str, str], allotment: Allotment, after: RendezvousRestart | None
) -> int:
    with ExitStack() as held:
        node = held.enter_context(closing(PrivateNode(environ)))
        ranks = count_ranks(line.nproc_per_node)
        cpus = cpus_of_ranks(line.numa_binding, ranks) or allotment.cpus
        host = Host(node.directory, ranks, environ, cpus, allotment)
        admitted = state = None
        if "state_dir" in line.given:
            from distroml.launcher.state import (  # imported late: few runs need it
                admission,
                directory,
            )

            admitted = admission.admit(line, host)
        cluster = held.enter_context(closing(_cluster_for(line, host, after)))
        if admitted is not None:
            state = directory.StateDirectory(line, host, cluster, admitted)
            held.callback(state.close)
            signals.leave_to_ranks(line.signals_to_handle, state.warn)
        # Imported only now, so that the client and the node load their modules at the same time.
        from distroml.launcher.run import Run

        return held.enter_context(closing(Run(line, host, cluster, node, state))).complete()


def _cluster_for(line: Line, host: Host, after: RendezvousRestart | None) -> Cluster:
    if one_host.is_alone(line, host.environ):
        return one_host.cluster_for(line)
    from distroml.launcher.rendezvous import meet  # imported late: not needed on one host

    try:
        return meet(line, host, after)
    except NoRendezvous as error:
        if line.nnodes[1] > 1 or one_host.is_spare(line) or after:
            raise
        say(f"this host runs without spares. {error.detail}")
        return one_host.cluster_for(line)


def _open_standard_streams() -> None:
    """Open /dev/null on any closed standard stream, so that ranks do not inherit unrelated files as 0, 1 or 2."""
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        pass
    os.close(descriptor)
