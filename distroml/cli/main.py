"""The ``distroml`` entry point: global options, the command table and exit codes.

Commands are named by import string and return their exit code; any exception from
``distroml.errors`` becomes one message on standard error and the exit code of its class.
"""

from __future__ import annotations

import errno
import os
import shlex
import sys
from collections.abc import Sequence
from typing import Annotated, TextIO

from cyclopts import App, CycloptsError, Group, Parameter

from distroml import __version__
from distroml.cli.context import STDIN, Context
from distroml.cli.terminal import prepare
from distroml.common.text.printable import printable
from distroml.errors import DistroMLError, InvalidRequest, StoreError

DEFAULT_TIMEOUT_S = 30.0
"""The client's default timeout, repeated here to avoid importing the client for every command."""
EXIT_USAGE = 2
EXIT_DEFECT = DistroMLError.exit_code
EXIT_INTERRUPTED = 130
_UNWRITABLE = {errno.EPIPE, errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO}
"""The error codes that are treated as a failure to write the output.

Commands must handle these errors themselves when they come from any other operation.
"""
_NOT_ON_WINDOWS = frozenset({"run", "up", "down", "slurm", "replay", "drill"})

EPILOGUE = """Exit codes:
  0    done; a job that was followed is COMPLETED
  1    a job that was followed is FAILED, CANCELLED or STOPPED,
       a dataset operation failed, doctor or selftest found an error,
       a replay did not match, or a drill's recovery failed
  2    invalid usage, or an invalid job specification
  3    no such job, project or other resource
  4    the job's state does not allow it
  5    no node responded before the timeout
  6    a drilled program started over, or resumes inexactly
  7    a drill could not judge the recovery
  70   an internal error (please report it)
  74   the checkpoint store failed, or the output cannot be written
  75   too many requests
  77   not authorized
  130  interrupted

Environment:
  DISTROML_URL         nodes to connect to, separated by commas; if one fails,
                       the next is tried (default: those of the latest
                       login, else http://127.0.0.1:8101)
  DISTROML_TOKEN       your token; overrides the one that login saved
  DISTROML_TOKEN_FILE  a file that contains your token
  DISTROML_CA_FILE     the CA certificate for verifying the nodes
  DISTROML_PROJECT     the project to submit to, list and look names up in
  NO_COLOR             if set, disables colours"""


app = App(
    name="distroml",
    help="Run distributed PyTorch training on hosts that may fail. The commands run, drill and report need no cluster.",
    version=__version__,
    help_format="plaintext",
    help_epilogue=EPILOGUE,
    default_parameter=Parameter(negative=()),
    result_action="return_value",
)
# heading -> what to import -> one line of help; the modules are only imported for the command that is called
_GROUPS = {
    "Start here": {
        "run:run": "Run a script as torchrun does, and recover from failures. The same as distroml-run.",
        "drill:drill": "Test a script's recovery: run a few steps, then repeat them with a kill.",
        "report:report": "Explain the last run or a job, and write its page as an HTML file.",
        "submit:submit": "Send a job to a cluster: a command such as '-- python train.py', or a file.",
    },
    "Manage a cluster's jobs": {
        "resubmit:resubmit": "Resubmit a script with its files, and changed code or arguments.",
        "specdoc:spec": "Show the fields of a job specification with defaults and ranges.",
        "pausing:pause": "Save a job's state and free its slots.",
        "pausing:resume": "Resume a paused job.",
        "queue:queue": "List queued jobs in order.",
        "queue:priority": "Change a job's priority.",
        "jobs:stop": "Stop an active job after a final checkpoint.",
        "jobs:cancel": "Cancel an active job immediately.",
        "jobs:rm": "Delete a finished job.",
        "housekeeping:purge": "Delete finished jobs by status, age or name.",
    },
    "Follow jobs": {
        "jobs:jobs": "List jobs, newest first.",
        "jobs:job": "Show a job, its workers and its result.",
        "summaries:summary": "Show steps, rate, time left and loss of jobs.",
        "watch:watch": "Watch a job until it finishes.",
        "dashboard:dashboard": "Open the dashboard, or a demo of it that needs no cluster.",
        "logs:logs": "Print the output of a job's workers.",
        "incidents:incidents": "List a job's failures and recoveries.",
        "stacks:stacks": "Show the Python stack traces of a job's ranks.",
        "replay:replay": "Replay a past step locally with the job's code, and find NaN or infinity.",
        "execute:exec": "Run a command in a job's directory and environment.",
        "webhooks:webhook": "Notify other services when jobs finish or recover.",
    },
    "Data": {
        "datasets.commands:dataset": "Register, list, show, verify and prepare datasets.",
    },
    "Results": {
        "files:files": "List or download the files that a script has written.",
        "checkpoints:checkpoint": "List, show, verify, save, export, import and remove checkpoints.",
        "storage:storage": "List stored data; fetch, copy or discard files outside checkpoints.",
        "experiments:experiments": "Search runs by metrics, parameters and tags.",
        "experiments:experiment": "Show a run with its parameters, metrics and artifacts.",
        "experiments:compare": "Show runs side by side.",
        "archive:archive": "List, show and erase runs in the database, including deleted jobs.",
        "housekeeping:label": "Change tags, notes or group of a job.",
    },
    "Accounts and projects": {
        "login:login": "Save a cluster's address and your token for later commands.",
        "login:logout": "Delete a saved login.",
        "accounts:whoami": "Show your identity and roles in the cluster.",
        "accounts:token": "Create, list and revoke tokens.",
        "projects:project": "List, show, create, change and remove projects with their quotas.",
        "accounts:audit": "Show the audit trail.",
    },
    "Cluster": {
        "hosts:up": "Start a secured cluster on the hosts in a file, over ssh.",
        "hosts:down": "Stop the nodes that 'up' has started.",
        "cluster:cluster": "Show the leader, the nodes and resource usage.",
        "cluster:nodes": "List the nodes and their resources.",
        "node:node": "Show one node, or remove one that is gone.",
        "pools:forecast": "Show which kinds of slots are missing or idle.",
        "pools:pool": "List, show, set and remove autoscaling pools.",
        "gpus:gpus": "List the GPUs with their state, usage and jobs.",
        "doctor:doctor": "Check the cluster's health and suggest fixes.",
        "selftest:selftest": "Test the cluster's hardware with ordinary jobs.",
        "cluster:leader": "Show the leader, or transfer leadership to another node.",
        "voters:voter": "List the voters, add one or remove one.",
        "cluster:drain": "Move a node's workers elsewhere at a step boundary.",
        "cluster:undrain": "Schedule workers on a node or one of its GPUs again.",
        "upgrade:upgrade": "Show the status of a rolling upgrade, or finish it.",
        "backups:backup": "Write a backup of the cluster, or verify one.",
        "backups:restore": "Show the actions that await confirmation of a restore, or confirm it.",
        "certs:certs": "Create and show a cluster's certificates and keys.",
        "slurm:slurm": "Run a job within a Slurm allocation, and resume it in the next.",
        "workers:workers": "Coordinate processes that Slurm, Kubernetes or torchrun start.",
    },
}
_GLOBAL = Group("Global options", sort_key=len(_GROUPS))
_WITH_COMMANDS = frozenset(
    {
        "accounts:token",
        "archive:archive",
        "checkpoints:checkpoint",
        "datasets.commands:dataset",
        "workers:workers",
        "projects:project",
        "webhooks:webhook",
        "certs:certs",
        "voters:voter",
        "node:node",
        "storage:storage",
        "pools:pool",
    }
)
"""The commands that have subcommands. Cyclopts lets only their own modules set more than name and help."""


def _add_commands() -> None:
    for position, (heading, commands) in enumerate(_GROUPS.items()):
        group = Group(heading, sort_key=position)
        for order, (target, text) in enumerate(commands.items()):
            app.command(
                f"distroml.cli.commands.{target}",
                name=target.partition(":")[2],
                help=text,
                group=group,
                sort_key=order,
                **({} if target in _WITH_COMMANDS else {"help_epilogue": ""}),
            )
    for flag in ("--help", "--version"):
        app[flag].group = app.meta[flag].group = _GLOBAL


_add_commands()


@app.meta.default
def _launch(
    *tokens: Annotated[str, Parameter(show=False, allow_leading_hyphen=True)],
    url: Annotated[str | None, Parameter(group=_GLOBAL)] = None,
    json: Annotated[bool, Parameter(group=_GLOBAL, show_default=False)] = False,
    timeout: Annotated[float, Parameter(group=_GLOBAL)] = DEFAULT_TIMEOUT_S,
) -> int:
    """Bind the global options and run the command.

    Args:
        url: nodes to connect to, separated by commas; default: DISTROML_URL.
        json: print the API's JSON; one document per line for streams.
        timeout: request timeout in seconds, including all retries.
    """
    # main() takes a line that begins with 'run'. Here, the script's own options were parsed as ours.
    if tokens[:1] == ("run",):
        raise InvalidRequest(
            "'run' must be the first word: it needs no cluster, and takes no global options. "
            "To use a cluster, see 'distroml submit --help'."
        )
    command, bound, ignored = app.parse_args(tokens, exit_on_error=False, print_error=False)
    if "ctx" in ignored:
        bound.arguments["ctx"] = Context(url=url, json=json, timeout_s=timeout)
    result = command(*bound.args, **bound.kwargs)
    return result if isinstance(result, int) else 0


def run(tokens: Sequence[str]) -> int:
    """Run the command line ``tokens`` and return the exit code."""
    code = 0
    try:
        code = _dispatch(tokens)
        sys.stdout.flush()
    except BrokenPipeError:  # the reader closed the pipe, as head does
        _discard(sys.stdout, sys.stderr)
    except OSError as error:
        _discard(sys.stdout)
        what = f"The output cannot be written: {error.strerror or error}."
        return _fail(what, StoreError.exit_code)
    return code


def _dispatch(tokens: Sequence[str]) -> int:
    """Run the requested command, report any error, and return the exit code.

    Only errors from writing the output propagate to the caller.
    """
    if sys.platform == "win32" and (command := _command_of(tokens)) in _NOT_ON_WINDOWS:
        return _fail(f"'{command}' does not run on Windows; run it in WSL or on Linux.", EXIT_USAGE)
    try:
        result = app.meta(
            [STDIN if token == "-" else token for token in _with_script(tokens)],
            exit_on_error=False,
            print_error=False,
            result_action="return_value",
        )
    except CycloptsError as error:
        return _fail(_wrong_usage(error, tokens), EXIT_USAGE)
    except DistroMLError as error:
        place = f" (at {error.field})" if error.field and error.field not in error.detail else ""
        return _fail(error.detail + place, error.exit_code)
    except KeyboardInterrupt:
        return _fail("interrupted", EXIT_INTERRUPTED)
    except Exception as error:
        if isinstance(error, OSError) and error.errno in _UNWRITABLE:
            raise
        import traceback

        traceback.print_exc()
        return _fail("an internal error; please report it with the lines above", EXIT_DEFECT)
    return result if isinstance(result, int) else 0


def _wrong_usage(error: CycloptsError, tokens: Sequence[str]) -> str:
    """Return the message for a usage error, with a hint for common mistakes."""
    if "login" in tokens and any(token.startswith("--token") for token in tokens):
        return (  # without the error, which may quote the token
            "A token is not given as an option, where other users could see it. Run 'distroml login URL' "
            "and paste it when you are asked, or 'distroml login URL < FILE'."
        )
    if "submit" in tokens and "--" not in tokens and any(token.endswith(".py") for token in tokens):
        return f"{error} A command goes after --, as in 'distroml submit -- python train.py'."
    if _command_of(tokens) == "drill" and "--" not in tokens:
        return f"{error} A command goes after --, as in 'distroml drill -- python train.py'."
    if _command_of(tokens) == "exec" and "--" not in tokens:
        return f"{error} A command goes after --, as in 'distroml exec ID -- ls -l'."
    return f"{error} See 'distroml --help'."


def _with_script(tokens: Sequence[str]) -> Sequence[str]:
    """Rewrite a trailing ``-- COMMAND`` as ``--script=COMMAND``, or ``--command=COMMAND`` for ``exec``.

    This keeps a script's own ``--help``, ``--json`` or ``-`` from being parsed by ``distroml``.
    """
    at = tokens.index("--") if "--" in tokens else 0
    own_tokens, words = tokens[:at], list(tokens[at + 1 :])
    if _command_of(own_tokens) == "exec":
        return [*own_tokens, f"--command={shlex.join(words)}"]
    takes_script = _command_of(own_tokens) == "drill" or {"submit", "resubmit", "slurm"} & set(
        own_tokens
    )
    if not takes_script or not words:
        return tokens
    from distroml.cli.specfile import is_spec_file
    from distroml.client.submission import words_of

    if len(words) == 1:
        words = words_of(words[0])
    if words and is_spec_file(words[0]):
        return tokens
    return [*own_tokens, f"--script={shlex.join(words)}"]


def _command_of(tokens: Sequence[str]) -> str:
    """Return the first token that names a command, or an empty string. A later match may be a job name."""
    names = {target.partition(":")[2] for commands in _GROUPS.values() for target in commands}
    return next((token for token in tokens if token in names), "")


def _discard(*streams: TextIO) -> None:
    """Discard buffered output, so that the interpreter does not try to flush it at exit."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    for stream in streams:
        os.dup2(nowhere, stream.fileno())


def _fail(message: str, code: int) -> int:
    lines = "\n".join(printable(line) for line in message.splitlines())
    sys.stderr.write(f"distroml: {lines}\n")
    return code


def main() -> None:
    """Entry point of ``distroml``."""
    if sys.argv[1:2] == ["run"] and sys.platform != "win32":  # its words are not ours to parse
        from distroml.cli.commands.run import run as run_script

        run_script(*sys.argv[2:])
    prepare()
    sys.exit(run(sys.argv[1:]))


if __name__ == "__main__":
    main()
