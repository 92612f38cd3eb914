"""Parses torchrun's command line and its ``PET_*`` variables, without importing torch.

``distroml-run`` and ``distroml submit`` both use it. It accepts the options of all supported releases of torch.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from distroml.errors import InvalidSpec
from distroml.spec.frameworks.options import Given, split_options

STDOUT: Final = 1
STDERR: Final = 2
MAX_PORT: Final = 65535
STATIC_PORT: Final = 29500
C10D_PORT: Final = 29400
FILE_TIMER: Final = "TORCHELASTIC_ENABLE_FILE_TIMER"
"""The variable that, if 1, makes torchrun kill ranks whose timers expire."""


class Option(NamedTuple):
    """An option of torchrun, or of a launcher that extends it."""

    name: str
    """The option's name without leading dashes, such as ``nproc-per-node``."""
    convert: Callable[[str], Any] | None = None
    """A function that parses the option's value or raises ValueError; None for a flag."""
    expected: str = "a valid value"
    """A description of the valid values, for error messages."""
    short: str = ""
    has_variable: bool = True
    """Whether its ``PET_*`` variable gives the default."""

    @property
    def dest(self) -> str:
        return self.name.replace("-", "_")

    @property
    def variable(self) -> str:
        return f"PET_{self.dest.upper()}"

    def value_of(self, given: Given) -> Any:
        """Parse the option's raw value from the command line or environment.

        Raises:
            InvalidSpec: the value is invalid for this option.
        """
        try:
            return self.convert(given.text) if self.convert else bool(int(given.text))
        except ValueError:
            expected = self.expected if self.convert else "0 or 1"
            raise InvalidSpec(f"{given.source} must be {expected}, not {given.text!r}.") from None


@dataclass(frozen=True)
class Streams:
    """The output streams that ``--redirects`` or ``--tee`` selects, as bits ``STDOUT`` and ``STDERR``."""

    of_all: int = 0
    by_local_rank: Mapping[int, int] = field(default_factory=dict)

    def of(self, local_rank: int) -> int:
        return self.by_local_rank.get(local_rank, self.of_all)


@dataclass(frozen=True)
class Line:
    """A parsed command line. The fields have the names and defaults of torchrun's options."""

    nnodes: tuple[int, int] = (1, 1)
    """The minimum and maximum number of hosts."""
    nproc_per_node: int | str = 1
    """A number, ``auto``, or the kind of device to count, such as ``gpu``."""
    rdzv_backend: str = "static"
    rdzv_endpoint: str = ""
    rdzv_id: str = "none"
    rdzv_conf: Mapping[str, str] = field(default_factory=dict)
    standalone: bool = False
    max_restarts: int = 0
    monitor_interval: float = 0.1
    start_method: str = "spawn"
    event_log_handler: str = "null"
    role: str = "default"
    module: bool = False
    no_python: bool = False
    run_path: bool = False
    log_dir: str | None = None
    redirects: Streams = Streams()
    tee: Streams = Streams()
    log_line_prefix_template: str = ""
    local_ranks_filter: frozenset[int] = frozenset()
    """The local ranks whose output is shown. Empty means all."""
    duplicate_stdout_filters: tuple[str, ...] = ()
    duplicate_stderr_filters: tuple[str, ...] = ()
    node_rank: int = 0
    master_addr: str = "127.0.0.1"
    master_port: int | None = None
    local_addr: str | None = None
    logs_specs: str | None = None
    numa_binding: str | None = None
    signals_to_handle: tuple[str, ...] = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT")
    shutdown_timeout: int | None = None
    virtual_local_rank: bool = False
    print_completion: str | None = None
    help: bool = False
    script: str = ""
    """The script or module to run. It is empty only with ``help`` or ``print_completion``."""
    script_args: tuple[str, ...] = ()
    python_exec: str = ""
    """The interpreter that the variable ``PYTHON_EXEC`` names."""
    given: Mapping[str, str] = field(default_factory=dict)
    """For each field that was set, the option or variable that has set it."""
    extra: Mapping[str, Any] = field(default_factory=dict)
    """The values of the caller's own options, by ``Option.dest``. Those that were not given are missing."""

    def command(self, python: str) -> list[str]:
        """Return the command of a rank, where ``python`` is the launcher's own interpreter."""
        words = [self.script, *self.script_args]
        if self.run_path:
            return [python, *words]
        if self.no_python:
            return words
        return [self.python_exec or python, "-u", *(["-m"] if self.module else []), *words]


def _count(text: str) -> int:
    if int(text) < 0:
        raise ValueError
    return int(text)


def _port(text: str) -> int:
    if _count(text) > MAX_PORT:
        raise ValueError
    return int(text)


def _range_of_nodes(text: str) -> tuple[int, int]:
    bounds = [int(part) for part in text.split(":", 1)]
    if not 0 < bounds[0] <= bounds[-1]:
        raise ValueError
    return bounds[0], bounds[-1]


def _processes(text: str) -> int | str:
    if text.isidentifier():  # a vendor's build of torch names its own kind of device, such as npu
        return text
    if int(text) < 1:
        raise ValueError
    return int(text)


def _settings(text: str) -> dict[str, str]:
    pairs = (part.partition("=") for part in text.split(",") if text.strip())
    settings = {key.strip(): value.strip() for key, _, value in pairs}
    if not all((*settings, *settings.values())):
        raise ValueError
    return settings


def _streams(text: str) -> Streams:
    if re.fullmatch("[0-3]", text):
        return Streams(int(text))
    if not re.fullmatch(r"\d+:[0-3](,\d+:[0-3])*", text):
        raise ValueError
    pairs = (part.split(":") for part in text.split(","))
    return Streams(by_local_rank={int(rank): int(bits) for rank, bits in pairs})


def _ranks(text: str) -> frozenset[int]:
    return frozenset(map(int, text.split(",")) if text else ())


def _filters(text: str) -> tuple[str, ...]:
    """Split a list at commas, treating ``,,`` as a literal comma.

    NUL serves as a placeholder, because no argument can contain it.
    """
    return tuple(part.replace("\0", ",") for part in text.replace(",,", "\0").split(","))


def _names(text: str) -> tuple[str, ...]:
    return tuple(filter(None, map(str.strip, text.split(","))))


def _choice(name: str, *choices: str, has_variable: bool = True) -> Option:
    def convert(text: str) -> str:
        if text not in choices:
            raise ValueError
        return text

    return Option(name, convert, f"one of {', '.join(choices)}", has_variable=has_variable)


_STREAMS: Final = "0 (none), 1 (stdout), 2 (stderr) or 3 (both), or by local rank as in 0:1,1:2"

OPTIONS: Final = (
    Option("help", short="-h", has_variable=False),
    Option("nnodes", _range_of_nodes, "a positive integer, or a range such as 2:4"),
    Option("nproc-per-node", _processes, "a positive integer, auto, cpu or gpu"),
    Option("rdzv-backend", str),
    Option("rdzv-endpoint", str),
    Option("rdzv-id", str),
    Option("rdzv-conf", _settings, "a list such as join_timeout=600,read_timeout=60"),
    Option("standalone"),
    Option("max-restarts", _count, "an integer of 0 or more"),
    Option("monitor-interval", float, "a number of seconds"),
    _choice("start-method", "spawn", "fork", "forkserver"),
    Option("event-log-handler", str),
    Option("role", str),
    Option("module", short="-m"),
    Option("no-python"),
    Option("run-path"),
    Option("log-dir", str),
    Option("redirects", _streams, _STREAMS, "-r"),
    Option("tee", _streams, _STREAMS, "-t"),
    Option("log-line-prefix-template", str),
    Option("local-ranks-filter", _ranks, "a list of local ranks such as 0,1"),
    Option("duplicate-stdout-filters", _filters),
    Option("duplicate-stderr-filters", _filters),
    Option("node-rank", int, "an integer"),
    Option("master-addr", str),
    Option("master-port", _port, f"a port from 0 to {MAX_PORT}"),
    Option("local-addr", str),
    Option("logs-specs", str, has_variable=False),
    _choice("numa-binding", "node", "socket", "exclusive", "core-complex", has_variable=False),
    Option("signals-to-handle", _names),
    Option("shutdown-timeout", _count, "a whole number of seconds"),
    Option("virtual-local-rank"),
    Option("print-completion", str, has_variable=False),
)

OWN_OPTIONS: Final = (
    Option("in-place"),
    Option("state-dir", str),
    Option("state-every", str),
    Option("state-from", str),
    Option("keep-every-n-steps", _count, "a number of steps"),
    Option("accept-changes"),
    Option("keep-batch-of", _count, "a number of ranks"),
    Option("requeue"),
    Option("spares", _count, "an integer of 0 or more"),
    Option("on-restart", str),
    Option("set-aside"),
    Option("hang-limit", str),
    Option("fail-on-warning"),
    Option("no-standby"),
    Option("list-hooks"),
    Option("hooks-off", str),
    Option("dashboard-port", _port, f"a port from 0 to {MAX_PORT}"),
    Option("key-file", str),
    Option("insecure"),
)
"""The options that ``distroml-run`` adds to torchrun's."""

_OTHER_VARIABLES: Final = {
    "log_line_prefix_template": "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE",
    "shutdown_timeout": "TORCH_ELASTIC_SHUTDOWN_TIMEOUT",
    "hooks_off": "DISTROML_HOOKS_OFF",
}
"""The fallback variables that are read if neither the option nor its ``PET_*`` variable is set."""


def read(
    arguments: Sequence[str],
    environ: Mapping[str, str],
    *,
    extra: Sequence[Option] = (),
    program: str = "torchrun",
) -> tuple[dict[Option, Given], list[str]]:
    """Return the unconverted text of each option that is set, and the script with its arguments.

    Args:
        extra: further options. They cannot be abbreviated, so that all abbreviations of torchrun's stay unambiguous.

    Raises:
        InvalidSpec: an option is unknown or lacks its value.
    """
    known = {
        name: option
        for option in (*OPTIONS, *extra)
        for name in (f"--{option.name}", option.short)
        if name
    }
    typed, rest = split_options(
        arguments,
        {name: option.convert is not None for name, option in known.items()},
        program,
        unabbreviated={f"--{option.name}" for option in extra},
    )
    if rest[1:2] == ["--"] and "--" not in arguments[: -len(rest)]:
        del rest[1]  # argparse also drops the separator directly after the script
    defaults = {
        option: Given(environ[name], name)
        for option in known.values()
        for name in (_OTHER_VARIABLES.get(option.dest, ""), option.variable)
        if option.has_variable and name in environ
    }
    return defaults | {known[name]: given for name, given in typed}, rest


def parse(
    arguments: Sequence[str],
    environ: Mapping[str, str],
    *,
    extra: Sequence[Option] = (),
    program: str = "torchrun",
) -> Line:
    """Parse the arguments that follow the launcher's name. An option takes precedence over its variable.

    Raises:
        InvalidSpec: names the option or variable that is wrong.
    """
    given, rest = read(arguments, environ, extra=extra, program=program)
    if any(option.name == "help" for option in given):
        return Line(help=True)
    values = {option: option.value_of(argument) for option, argument in given.items()}
    line = Line(
        script=rest[0] if rest else "",
        script_args=tuple(rest[1:]),
        python_exec=environ.get("PYTHON_EXEC", ""),
        given={option.dest: argument.source for option, argument in given.items()},
        extra={option.dest: value for option, value in values.items() if option in extra},
        **{option.dest: value for option, value in values.items() if option not in extra},
    )
    if not line.script and line.print_completion is None:
        raise InvalidSpec(
            f"{program} is given no script; name it after the options, such as train.py."
        )
    if line.module and line.no_python and not line.run_path:
        raise InvalidSpec(f"{program} takes either --module or --no-python.")
    return line
