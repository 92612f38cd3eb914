"""Keeps a launcher in a shell script or a makefile from starting all of its ranks on each of the job's workers.

If all workers come to the same command, and that asks for as many ranks as there are workers, each launcher replaces itself with
its worker's rank. Otherwise it runs as it is, and the log says what that means.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time

from .hooks.table import RENDEZVOUS
from .line import AMONG_SURVIVORS, DIRECTORY, LAUNCHER

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, NoReturn

    from .hooks.wrappers import Call

ARRIVAL_S, POLL_S = 60.0, 0.02
"""How long a launcher waits for those of the other workers, which may never call one."""
_LAUNCH = "DISTROML_LAUNCH"
"""The variable that gives a rank, which replaced a launcher, the number of earlier launches."""
_PROGRAMS = (
    *("torchrun", "torch.distributed.run", "torch.distributed.launch"),
    *("accelerate", "accelerate-launch", "accelerate.commands.launch"),
)
"""The launchers that can be replaced, because they do nothing after their ranks have exited."""
_AGREED = "agreed"
_UNCOMPARED = (b"DISTROML_", b"MASTER_", b"PET_", b"NODE_RANK", b"RANK", b"OLDPWD", b"SHLVL", b"_")
"""The prefixes of launcher and shell variables, which are not compared between workers."""


def launch_agent(launch: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
    """Wrap the function with which torchrun and ``accelerate launch`` start their ranks."""
    if (_main_module() or os.path.basename(sys.argv[0])) in _PROGRAMS and len(arguments) >= 3:
        config, program, words = arguments[:3]
        if isinstance(program, str):
            nodes = config.min_nodes, config.max_nodes
            share_ranks([program, *words], nodes, config.nproc_per_node)
    return launch(*arguments, **named)


def share_ranks(command: list[str], nodes: tuple[int, int], per_node: int) -> None:
    """Replace this launcher with its worker's rank, or return if it has to start its ranks itself.

    Args:
        command: the command line of one rank.
        nodes: the launcher's minimum and maximum number of nodes.
        per_node: the launcher's number of ranks per node.
    """
    # Shell scripts often set RANK and WORLD_SIZE for their launcher, but leave these alone.
    rank, size = os.environ.get("JAX_PROCESS_ID"), os.environ.get("JAX_NUM_PROCESSES")
    if not (rank and size and os.environ.get(DIRECTORY)) or _is_called_by_a_rank():
        return
    workers, (fewest, most) = int(size), nodes
    if fewest <= workers <= most:
        return  # each worker is one of the launcher's nodes
    is_launched = LAUNCHER in os.environ
    has = f"distroml-run has {workers}" if is_launched else f"the job has --workers {workers}"
    reason = f"it asks for {most * per_node} ranks, and {has}"
    if fewest * per_node <= workers <= most * per_node:
        number = _count_launch()
        if AMONG_SURVIVORS in os.environ:  # survivors passed their launchers long ago
            _become_rank(command, rank, size, number)
        reason = _agree(command, number, workers)
        if reason == _AGREED:
            if rank == "0":
                _say(f"the {workers} workers share the launcher's ranks, and each runs one")
            _become_rank(command, rank, size, number)
    advice = "To make each rank a worker, submit the launcher's line itself"
    if is_launched:
        advice = "To protect each rank, replace that launcher by distroml-run"
    _say(
        f"the launcher on this worker starts {per_node} ranks of its own, since {reason}. {advice}"
    )


def watch_trl(utils: Any) -> None:
    """Log the keys of a ``--config`` file that a script of TRL skips. The command ``trl`` would hand them to its launcher."""

    def has_set_defaults(call: Call) -> None:
        skipped = [key for key in call.named if f"--{key}" in (call.result or ())]
        if skipped and _main_module().startswith("trl.scripts.") and os.environ.get("RANK") == "0":
            _say(
                f"these keys of the --config file have no effect: {', '.join(skipped)}. TRL's script does not know them. Check "
                "their spelling, and put a launcher's options on the command line"
            )

    parser = getattr(utils, "TrlParser", None)
    RENDEZVOUS.observe(parser, "set_defaults_with_config", after=has_set_defaults)


def note_rank() -> None:
    """Record that this process is a rank, so that launchers it calls, as for an evaluation, are left alone."""
    with contextlib.suppress(OSError, KeyError), open(_own_file("rank-pid"), "w") as file:
        file.write(str(os.getpid()))


def without_earlier_keys(store: Any) -> Any:
    """Return a view of the c10d ``store`` without the keys of the script's earlier launcher calls.

    Under a real launcher, each call would get a new store.
    """
    number = os.environ.get(_LAUNCH, "0")
    if number == "0":
        return store
    return sys.modules["torch.distributed"].PrefixStore(f"launch-{number}", store)


def _main_module() -> str:
    """Return the name that follows ``python -m``, or an empty string."""
    return getattr(getattr(sys.modules["__main__"], "__spec__", None), "name", "")


def _own_file(name: str) -> str:
    return os.path.join(os.environ[DIRECTORY], name)


def _is_called_by_a_rank() -> bool:
    with contextlib.suppress(OSError, ValueError), open(_own_file("rank-pid")) as file:
        os.kill(int(file.read()), 0)
        return True
    return _LAUNCH in os.environ


def _count_launch() -> int:
    """Count this launch, and return how many this start of the script has made before."""
    with open(_own_file("launches"), "ab", 0) as file:
        file.write(b".")
        return file.tell() - 1


def _store_address() -> tuple[str, str]:
    host, _, port = os.environ["DISTROML_STORE"].rpartition(":")
    return host.strip("[]"), port


def _agree(command: list[str], number: int, workers: int) -> str:
    """Check that all workers run the same ``command`` as their launcher call ``number``.

    Return ``_AGREED`` if so, or else why each launcher must start its own ranks. The first verdict written to the job's
    store applies to all workers.
    """
    import importlib

    try:
        distributed = importlib.import_module("torch.distributed")
    except ImportError:
        return "its Python has no torch"
    host, port = _store_address()
    store, key = distributed.TCPStore(host, int(port)), f"distroml/launch/{number}"
    own = ascii([os.path.basename(command[0]), *command[1:]])
    variables = digest_of_changes()
    if store.compare_set(f"{key}/command", "", own).decode() != own:
        verdict = "the workers give it different arguments"
    elif store.compare_set(f"{key}/variables", "", variables).decode() != variables:
        verdict = "the workers give it different variables or folders"
    elif store.add(f"{key}/arrived", 1) == workers:
        verdict = _AGREED
    else:
        verdict = f"not all workers have called it within {ARRIVAL_S:.0f} s"
        ends_s = time.monotonic() + ARRIVAL_S
        while not store.add(f"{key}/decided", 0) and time.monotonic() < ends_s:
            time.sleep(POLL_S)
    verdict = store.compare_set(f"{key}/verdict", "", verdict).decode()
    store.add(f"{key}/decided", 1)
    return str(verdict)


def digest_of_changes() -> str:
    """Return a hash of the variables that the shell script has set. They differ in a sweep, as with ``SEED=$RANK torchrun``."""
    import hashlib

    own = first = _variables_of("self")
    mark, pid = os.fsencode(f"{DIRECTORY}={os.environ[DIRECTORY]}"), str(os.getppid())
    with contextlib.suppress(OSError):
        while mark in (inherited := _variables_of(pid)):  # up to the worker's command
            with open(f"/proc/{pid}/stat", "rb") as file:
                first, pid = inherited, file.read().rpartition(b")")[2].split()[1].decode()
    changed = sorted(variable for variable in own - first if not variable.startswith(_UNCOMPARED))
    # The working directory may have another path on each node.
    folder = next(
        (variable[4:] for variable in first if variable.startswith(b"PWD=")), os.getcwdb()
    )
    return hashlib.sha256(b"\0".join(changed).replace(folder, b".")).hexdigest()


def _variables_of(pid: str) -> set[bytes]:
    with open(f"/proc/{pid}/environ", "rb") as file:
        return set(file.read().split(b"\0"))


def _become_rank(command: list[str], rank: str, size: str, number: int) -> NoReturn:
    host, port = _store_address()
    own = {"RANK": rank, "WORLD_SIZE": size, "MASTER_ADDR": host, "MASTER_PORT": port}
    words = [word.replace("${local_rank}", os.environ["LOCAL_RANK"]) for word in command]
    sys.stdout.flush()
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, and exec would pass that on
    os.execvpe(words[0], words, {**os.environ, **own, _LAUNCH: str(number)})


def _say(text: str) -> None:
    sys.stderr.write(f"distroml: {text}\n")
    sys.stderr.flush()
