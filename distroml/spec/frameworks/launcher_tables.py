"""Tables of the launchers that ``submit`` recognizes, and of how each of their options translates to a job."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from distroml.spec.frameworks import torchrun
from distroml.spec.frameworks.python_command import python_command


class Effect(Enum):
    """How a launcher's option is translated: to a setting, to an environment variable, dropped or rejected."""

    SETTING = auto()
    VARIABLE = auto()
    NEEDLESS = auto()
    REFUSED = auto()


class _Option(NamedTuple):
    effect: Effect
    text: str
    """The name of the setting or variable or, for a dropped or rejected option, the explanation for the user."""
    takes_value: bool


def _options(*rows: tuple[str, Effect, str]) -> dict[str, _Option]:
    """Build an option table from ``(names, effect, text)`` rows. A name that ends with ``=`` takes a value."""
    return {
        name.rstrip("="): _Option(effect, text, name.endswith("="))
        for names, effect, text in rows
        for name in names.split()
    }


_RENDEZVOUS: Final = "the cluster places the ranks and handles their rendezvous"
_STARTING: Final = "the nodes start, watch and end the ranks"
_OUTPUT: Final = "the output of each rank is kept; see 'distroml logs --rank'"
_DEVICES: Final = "ask for GPUs with --workers and --gpus-per-worker 1, or name them with --env CUDA_VISIBLE_DEVICES=..."
HOSTFILE: Final = frozenset({"-H", "--hostfile"})
"""DeepSpeed's hostfile options, with which it defaults to all listed hosts. Otherwise every launcher defaults to one
machine.
"""
_BINDING: Final = "bind the node's process instead, with numactl or taskset"

_COMMON: Final = _options(
    ("-m --module", Effect.SETTING, "module"),
    ("--no-python", Effect.SETTING, "no_python"),
    ("--max-restarts=", Effect.SETTING, "max_restarts"),
    (
        "--master-addr= --master-port= --node-rank= --rdzv-backend= --rdzv-conf=",
        Effect.NEEDLESS,
        _RENDEZVOUS,
    ),
    ("--monitor-interval= --role=", Effect.NEEDLESS, _STARTING),
    ("--log-dir= -t= --tee=", Effect.NEEDLESS, _OUTPUT),
)
_TORCHRUN: Final = _COMMON | _options(
    ("--nnodes=", Effect.SETTING, "nodes"),
    ("--nproc-per-node=", Effect.SETTING, "per_node"),
    ("--standalone", Effect.SETTING, "standalone"),
    ("--rdzv-endpoint= --rdzv-id= --local-addr=", Effect.NEEDLESS, _RENDEZVOUS),
    (
        "--start-method= --run-path --signals-to-handle= --shutdown-timeout=",
        Effect.NEEDLESS,
        _STARTING,
    ),
    ("-r= --redirects= --local-ranks-filter= --logs-specs=", Effect.NEEDLESS, _OUTPUT),
    ("--duplicate-stdout-filters= --duplicate-stderr-filters=", Effect.NEEDLESS, _OUTPUT),
    ("--log-line-prefix-template=", Effect.NEEDLESS, _OUTPUT),
    ("--event-log-handler=", Effect.NEEDLESS, "failures are listed by 'distroml incidents'"),
    ("-h --help --print-completion=", Effect.REFUSED, "run that on your own machine"),
    ("--numa-binding=", Effect.REFUSED, _BINDING),
    ("--virtual-local-rank", Effect.REFUSED, "have the script choose its GPU by LOCAL_RANK"),
)
_DISTROML_RUN: Final = _TORCHRUN | _options(
    ("--in-place", Effect.SETTING, "in_place"),
    ("--no-standby", Effect.SETTING, "no_standby"),
    ("--list-hooks", Effect.VARIABLE, "DISTROML_LIST_HOOKS"),
    ("--hooks-off=", Effect.VARIABLE, "DISTROML_HOOKS_OFF"),
    ("--on-restart=", Effect.SETTING, "on_restart"),
    ("--hang-limit= --spares=", Effect.REFUSED, "give it to 'distroml submit'"),
    (
        "--state-dir= --state-every= --state-from= --keep-every-n-steps= --accept-changes --requeue",
        Effect.REFUSED,
        "leave it out, since the cluster stores the state with the job when that is stopped or moved",
    ),
    (
        "--keep-batch-of=",
        Effect.REFUSED,
        "leave it out, since a job's state is not used with another number of ranks",
    ),
    (
        "--fail-on-warning",
        Effect.REFUSED,
        "leave it out, and have a webhook report the job's anomalies",
    ),
    ("--set-aside", Effect.NEEDLESS, "half-written saves are always set aside"),
    ("--insecure --key-file= --dashboard-port=", Effect.NEEDLESS, "the cluster runs already"),
)
_TORCH_LAUNCH: Final = _TORCHRUN | _options(("--use-env", Effect.SETTING, "no_local_rank"))
_ACCELERATE: Final = _COMMON | _options(
    ("--num-processes=", Effect.SETTING, "total"),
    ("--num-machines=", Effect.SETTING, "nodes"),
    ("--cpu", Effect.VARIABLE, "ACCELERATE_USE_CPU"),
    ("--debug", Effect.VARIABLE, "ACCELERATE_DEBUG_MODE"),
    ("--mixed-precision=", Effect.VARIABLE, "ACCELERATE_MIXED_PRECISION"),
    ("--enable-cpu-affinity", Effect.VARIABLE, "ACCELERATE_CPU_AFFINITY"),
    ("--dynamo-backend=", Effect.VARIABLE, "ACCELERATE_DYNAMO_BACKEND"),
    ("--dynamo-mode=", Effect.VARIABLE, "ACCELERATE_DYNAMO_MODE"),
    ("--dynamo-use-dynamic", Effect.VARIABLE, "ACCELERATE_DYNAMO_USE_DYNAMIC"),
    ("--dynamo-use-fullgraph", Effect.VARIABLE, "ACCELERATE_DYNAMO_USE_FULLGRAPH"),
    ("--num-cpu-threads-per-process=", Effect.VARIABLE, "OMP_NUM_THREADS"),
    ("--multi-gpu --machine-rank= --same-network", Effect.NEEDLESS, _RENDEZVOUS),
    ("--main-process-ip= --main-process-port=", Effect.NEEDLESS, _RENDEZVOUS),
    ("-q --quiet", Effect.NEEDLESS, _OUTPUT),
    ("--gpu-ids=", Effect.REFUSED, _DEVICES),
    (
        "--config-file=",
        Effect.REFUSED,
        "pass the file's settings as options, such as --mixed_precision bf16",
    ),
    (
        "--use-fsdp",
        Effect.REFUSED,
        "set ACCELERATE_USE_FSDP=true and the variables FSDP_* with --env",
    ),
    (
        "--use-deepspeed",
        Effect.REFUSED,
        "set ACCELERATE_USE_DEEPSPEED=true and ACCELERATE_DEEPSPEED_CONFIG_FILE with --env",
    ),
)
_DEEPSPEED: Final = _COMMON | _options(
    ("--num-nodes=", Effect.SETTING, "nodes"),
    ("--num-gpus= --num-accelerators=", Effect.SETTING, "per_node"),
    ("--no-local-rank", Effect.SETTING, "no_local_rank"),
    (
        "-H= --hostfile= --force-multi --no-ssh --no-ssh-check --ssh-port=",
        Effect.NEEDLESS,
        _RENDEZVOUS,
    ),
    ("--launcher= --launcher-args= --save-pid", Effect.NEEDLESS, _STARTING),
    ("--enable-each-rank-log=", Effect.NEEDLESS, _OUTPUT),
    ("-i= --include= -e= --exclude=", Effect.REFUSED, _DEVICES),
    ("--bind-cores-to-rank --bind-core-list=", Effect.REFUSED, _BINDING),
)


class Launcher(NamedTuple):
    """A program that starts ranks."""

    name: str
    options: Mapping[str, _Option]
    local_rank_option: str = ""
    """The option by which it passes a script its local rank."""
    takes_all_devices: bool = False
    """Whether it uses all devices if no number of ranks is given."""
    beyond_torchrun: Sequence[torchrun.Option] | None = None
    """The launcher's additional options if it uses torchrun's parser and variables, otherwise None."""


_LAUNCHERS: Final = {
    name: launcher
    for launcher, others in (
        (Launcher("torchrun", _TORCHRUN, beyond_torchrun=()), ["torch.distributed.run"]),
        (
            Launcher("distroml-run", _DISTROML_RUN, beyond_torchrun=torchrun.OWN_OPTIONS),
            ["distroml.launcher"],
        ),
        (
            Launcher(
                "torch.distributed.launch",
                _TORCH_LAUNCH,
                "--local-rank",
                beyond_torchrun=[torchrun.Option("use-env", has_variable=False)],
            ),
            [],
        ),
        (
            Launcher("accelerate launch", _ACCELERATE, takes_all_devices=True),
            ["accelerate-launch", "accelerate.commands.launch"],
        ),
        (
            Launcher("deepspeed", _DEEPSPEED, "--local_rank", takes_all_devices=True),
            ["deepspeed.launcher.runner"],
        ),
    )
    for name in (launcher.name, *others)
}
"""The launchers by program name and module name."""


def launcher_of(words: list[str]) -> tuple[Launcher, list[str], list[str]] | None:
    """Return the launcher that a command starts with, the interpreter it would use and its arguments, or None."""
    if python := python_command(words):
        is_launcher = python.mode == "m" and python.words and python.words[0] in _LAUNCHERS
        return (
            (_LAUNCHERS[python.words[0]], python.interpreter, python.words[1:])
            if is_launcher
            else None
        )
    if not words:
        return None
    directory, slash, program = words[0].rpartition("/")
    for length in (1, 2):
        if launcher := _LAUNCHERS.get(" ".join([program, *words[1:length]])):
            return launcher, [f"{directory}{slash}python"], words[length:]
    return None
