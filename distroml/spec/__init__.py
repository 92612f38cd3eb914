"""What a user may ask for: ``JobSpec``, its parts, defaults, ranges and validation.

A spec enters through ``parse_spec`` (HTTP body, CLI file) and is then immutable: it is replicated
with the job and handed to each worker unchanged. Everything that this version cannot do is refused
here, at submit, with a ``NotBuilt`` error; nothing is silently ignored.
"""

from __future__ import annotations

from typing import Annotated, Any, NoReturn

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from distroml.common.text.suggestions import field_paths
from distroml.common.text.values import make_whole
from distroml.errors import UNDECODABLE, InvalidSpec
from distroml.spec.checks import DATASET_OPTIONS as DATASET_OPTIONS
from distroml.spec.checks import MODEL_OPTIONS as MODEL_OPTIONS
from distroml.spec.checks import Option as Option
from distroml.spec.checks import check as check
from distroml.spec.checks import option_value as option_value
from distroml.spec.checks import value_types
from distroml.spec.datasets import DatasetChoice
from distroml.spec.fields import Scope, Since
from distroml.spec.frameworks.huggingface_section import HuggingFace
from distroml.spec.gpus import VISIBLE_GPUS
from distroml.spec.health import Health as Health
from distroml.spec.labels import Group, Notes, Params, Tags, with_plain_tags
from distroml.spec.messages import (
    MAX_OPTION_CHARACTERS,
    NAME_RULE,
    plain_document,
    wrong_field,
    wrong_syntax,
)
from distroml.spec.names import DEFAULT_PROJECT, WebhookUrl
from distroml.spec.node_labels import Selector, check_topology
from distroml.spec.node_labels import Topology as Topology
from distroml.spec.scripts import asks_for_one_node
from distroml.spec.strategies import MAX_WORKERS as MAX_WORKERS
from distroml.spec.strategies import Compression as Compression
from distroml.spec.strategies import Distributed as Distributed
from distroml.spec.strategies import MeshShape as MeshShape
from distroml.spec.strategies import with_plain_compression
from distroml.spec.tracking import Tracking

MAX_PRIORITY = 1000
MAX_OPTIONS = 32

Name = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=63,
        pattern=r"^[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?\Z",
        description=NAME_RULE,
    ),
]
MAX_COMMAND_CHARACTERS = 16_384
"""Length limit of a script's command line."""
MAX_PATH_CHARACTERS = 4096
MAX_PATTERNS = 64
MAX_VARIABLES = 256
_VariableName = Annotated[str, Meta(pattern=r"^[A-Za-z_][A-Za-z0-9_]*\Z", max_length=255)]
_Variables = Annotated[
    dict[
        _VariableName,
        Annotated[str, Meta(max_length=MAX_COMMAND_CHARACTERS)] | int | float,
    ],
    Meta(max_length=MAX_VARIABLES),
]
OptionValue = bool | int | float | Annotated[str, Meta(max_length=MAX_OPTION_CHARACTERS)]
Options = Annotated[
    dict[Annotated[str, Meta(max_length=63)], OptionValue], Meta(max_length=MAX_OPTIONS)
]


class Resources(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """What one run occupies."""

    workers: Annotated[
        int,
        Meta(
            ge=1,
            le=MAX_WORKERS,
            description="number of workers; all of them start or none, unless min_workers is set",
        ),
        Scope.BOTH,
    ] = 1
    min_workers: Annotated[
        Annotated[
            int,
            Meta(
                ge=1,
                le=MAX_WORKERS,
                description="fewest workers to run with while slots are missing; null: all of them",
            ),
        ]
        | None,
        Scope.BOTH,
    ] = None
    spares: Annotated[
        int,
        Meta(
            ge=0,
            le=MAX_WORKERS,
            description="prepared processes that replace a lost worker at once",
        ),
    ] = 0
    gpus_per_worker: Annotated[
        int,
        Meta(
            ge=0,
            le=16,
            description="0 or 1. Each worker has a GPU of its own if this is 1 or distributed.backend is nccl",
        ),
        Scope.BOTH,
    ] = 0
    nodes: Annotated[
        int,
        Meta(
            ge=1,
            le=MAX_WORKERS,
            description="over how many nodes the workers of a script are spread, as far as there are so many with free slots; "
            "more are used if these lack capacity. Writing 1 sets one_node, unless all fields of resources are written "
            "or no node could hold the job",
        ),
        Since(4),
        Scope.SCRIPTS,
    ] = 1
    memory_bytes: Annotated[
        Annotated[
            int,
            Meta(
                ge=16 * 1024**2,
                le=2**50,
                description="memory limit of one worker, including its child processes; the project's limit applies if it is lower, "
                "or if this is null",
            ),
        ]
        | None,
        Since(5),
        Scope.BOTH,
    ] = None
    cpus: Annotated[
        Annotated[
            float,
            Meta(ge=0.01, le=4096, description="the same for CPU time, in CPUs"),
        ]
        | None,
        Since(5),
        Scope.BOTH,
    ] = None
    one_node: Annotated[
        bool,
        Meta(
            description="all workers run on one node, also after a failure; the job waits until one has enough free slots"
        ),
        Since(8),
        Scope.BOTH,
    ] = False
    gpu_model: Annotated[
        str,
        Meta(
            max_length=63,
            description="words that the model of its GPUs must have, such as 'A100' or 'A100 80GB'; empty: any model",
        ),
        Since(11),
        Scope.BOTH,
    ] = ""
    deterministic_kernels: Annotated[
        bool,
        Meta(
            description="false lets a GPU use kernels that are not deterministic; a failure may then change the result's bits"
        ),
        Since(11),
    ] = True

    @property
    def fewest(self) -> int:
        """Ranks that the run must have at least."""
        return self.workers if self.min_workers is None else self.min_workers


class Hyperparameters(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """The knobs of the optimisation itself."""

    batch_size: Annotated[
        int, Meta(ge=1, le=1_048_576, description="samples in a batch, all workers together")
    ] = 64
    lr: Annotated[float, Meta(gt=0.0, le=1000.0, description="learning rate")] = 1e-3
    epochs: Annotated[int, Meta(ge=1, le=1_000_000, description="passes over the dataset")] = 1
    optimizer: Annotated[str, Meta(description="adam, adamw or sgd")] = "adam"
    weight_decay: Annotated[
        float, Meta(ge=0.0, le=10.0, description="how strongly weights are drawn towards 0")
    ] = 0.0
    momentum: Annotated[float, Meta(ge=0.0, lt=1.0, description="sgd only")] = 0.0
    accumulate: Annotated[
        int,
        Meta(
            ge=1,
            le=65_536,
            description="parts in which each worker computes its share of a batch, one after the other; their gradients "
            "are added up, so memory shrinks and the batch stays",
        ),
        Since(2),
    ] = 1
    clip_norm: Annotated[
        Annotated[
            float,
            Meta(
                gt=0.0,
                description="maximum total norm of an optimizer's gradients; several optimizers are clipped "
                "separately; null: not clipped",
            ),
        ]
        | None,
        Since(2),
    ] = None
    drop_last: Annotated[
        bool, Meta(description="leave out the last batch of an epoch if it is not full"), Since(2)
    ] = False


class Checkpointing(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """When the state is saved and where."""

    enabled: Annotated[
        bool,
        Meta(description="whether the run saves its state, and resumes from there after failures"),
    ] = True
    every_n_steps: Annotated[
        int, Meta(ge=1, le=1_000_000_000, description="steps between checkpoints")
    ] = 200
    store: Annotated[
        str,
        Meta(
            max_length=1024,
            description="local (the nodes' own disks, --store-dir, each file on several of them), file:///directory that all "
            "nodes see, s3://bucket/prefix, gs://bucket/prefix or az://container/prefix; options such as ?endpoint=URL, "
            "never credentials",
        ),
        Scope.BOTH,
    ] = "local"
    replicas: Annotated[
        Annotated[
            int,
            Meta(
                ge=1,
                le=16,
                description="number of nodes that have a copy of each file; for the store local only "
                "(null: 2)",
            ),
        ]
        | None,
        Scope.BOTH,
    ] = None
    keep_last: Annotated[
        int, Meta(ge=1, le=1000, description="how many of the newest checkpoints are kept")
    ] = 5
    keep_every_n_steps: (
        Annotated[
            int,
            Meta(
                ge=1,
                le=1_000_000_000,
                description="checkpoints at multiples of this step are kept too",
            ),
        ]
        | None
    ) = None
    keep_best: Annotated[
        int,
        Meta(
            ge=0,
            le=1000,
            description="how many checkpoints with the best value of best_metric are kept too",
        ),
    ] = 0
    best_metric: Annotated[
        str,
        Meta(
            min_length=1, max_length=63, description="metric by which keep_best ranks checkpoints"
        ),
    ] = "loss"
    best_is: Annotated[str, Meta(description="min or max")] = "min"
    delta: Annotated[
        bool,
        Meta(description="write only tensors that have changed since an earlier checkpoint"),
    ] = False
    compression: Annotated[str, Meta(description="none or zstd")] = "none"
    export_best: Annotated[
        bool,
        Meta(
            description="keep the best checkpoint, and export that by default instead of the newest"
        ),
        Since(17),
    ] = False

    @property
    def best_count(self) -> int:
        """How many of the best checkpoints are kept."""
        return max(self.keep_best, int(self.export_best))

    def sort_key(self, value: float, step: int) -> tuple[float, int]:
        """Return a key that sorts the best value of ``best_metric`` first, and of equal ones the earliest."""
        return -value if self.best_is == "max" else value, step


class EarlyStopping(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """When a run has learnt what it can: it then ends COMPLETED."""

    metric: Annotated[
        str, Meta(min_length=1, max_length=128, description="metric of the evaluation")
    ] = "eval_loss"
    patience: Annotated[
        int, Meta(ge=1, le=1_000_000, description="evaluations in a row without improvement")
    ] = 3
    best_is: Annotated[str, Meta(description="min or max")] = "min"
    min_delta: Annotated[
        float, Meta(ge=0.0, description="an improvement must be larger than this")
    ] = 0.0


class InitFrom(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """What a new job begins with: another job's committed checkpoint, or a file of weights."""

    job: (
        Annotated[
            str,
            Meta(
                min_length=1,
                max_length=64,
                description="id of the job to begin with, or its name where no other has that",
            ),
        ]
        | None
    ) = None
    step: (
        Annotated[int, Meta(ge=0, description="step of the checkpoint; null: the newest committed")]
        | None
    ) = None
    weights_only: Annotated[
        bool,
        Meta(description="take the model alone and start at step 0; else resume from its step"),
    ] = False
    file: Annotated[
        Annotated[
            str,
            Meta(
                min_length=1,
                max_length=4096,
                description="instead of a job: a safetensors file, or a state_dict that torch.save wrote, on the nodes' disks",
            ),
        ]
        | None,
        Since(2),
    ] = None


class JobSpec(Struct, frozen=True, gc=False, forbid_unknown_fields=True, kw_only=True):
    """A training job as submitted. Every field has a default and a documented range."""

    name: Annotated[Name, Scope.BOTH] = "job"
    framework: Annotated[
        str,
        Meta(
            description="pytorch; huggingface: a fine-tune that needs no Python; jax or tensorflow: the entrypoint is a "
            "JaxAdapter or a KerasAdapter"
        ),
    ] = "pytorch"
    model: Annotated[str, Meta(max_length=63, description="mlp, cnn or transformer")] = "mlp"
    model_options: Annotated[
        Options, Meta(description="options of the model, or of your own program")
    ] = {}
    dataset: DatasetChoice = "synthetic"
    dataset_options: Annotated[
        Options, Meta(description="options of the dataset, or of your own program")
    ] = {}
    resources: Resources = Resources()
    distributed: Distributed = Distributed()
    hyperparameters: Hyperparameters = Hyperparameters()
    checkpointing: Checkpointing = Checkpointing()
    init_from: InitFrom | None = None
    compression: Annotated[Compression, Scope.BOTH] = Compression()
    precision: Annotated[
        str,
        Meta(
            description="fp32, bf16 or fp16: what forward passes compute in (autocast); weights keep their type"
        ),
        Since(2),
    ] = "fp32"
    evaluate_every_n_steps: Annotated[
        Annotated[
            int,
            Meta(
                ge=1,
                le=1_000_000_000,
                description="steps between evaluations; null: at the end of each epoch",
            ),
        ]
        | None,
        Since(2),
    ] = None
    early_stopping: Annotated[EarlyStopping | None, Since(2)] = None
    time_limit_s: Annotated[
        Annotated[
            int,
            Meta(
                ge=1,
                le=1_000_000_000,
                description="seconds from the first start, failures included and pauses not, after which the run saves its state and ends",
            ),
        ]
        | None,
        Since(2),
        Scope.BOTH,
    ] = None
    seed: Annotated[
        int, Meta(ge=0, le=2**63 - 1, description="seed of everything random in the run")
    ] = 0
    steps: (
        Annotated[int, Meta(ge=1, le=1_000_000_000, description="total steps; null: epochs decide")]
        | None
    ) = None
    max_restarts: Annotated[
        int,
        Meta(
            ge=0, le=10_000, description="failures in a row without progress before the job fails"
        ),
        Scope.BOTH,
    ] = 3
    priority: Annotated[
        int,
        Meta(
            ge=-MAX_PRIORITY,
            le=MAX_PRIORITY,
            description="within a project, jobs with a higher priority start first; then the order of submission counts",
        ),
        Scope.BOTH,
    ] = 0
    entrypoint: Annotated[
        str | None,
        Meta(
            description="package.module:AdapterClass on the node's path; replaces model and dataset"
        ),
    ] = None
    script: Annotated[
        Annotated[
            str,
            Meta(
                max_length=MAX_COMMAND_CHARACTERS,
                description="command of a script of your own, such as 'python train.py --lr 0.1', which each worker runs as "
                "under torchrun; replaces entrypoint and model, and dataset is for a registered one",
            ),
        ]
        | None,
        Since(4),
        Scope.SCRIPTS,
    ] = None
    on_restart: Annotated[
        str,
        Meta(
            max_length=MAX_COMMAND_CHARACTERS,
            description="what is added to the script's command when it starts again after it has saved something, such as "
            "'--init_from=resume'; a word with * becomes its match with the highest number",
        ),
        Since(4),
        Scope.SCRIPTS,
    ] = ""
    standby: Annotated[
        bool,
        Meta(
            description="whether each worker of a script keeps a second process ready, stopped before it does anything, which "
            "takes over after a failure; it costs memory"
        ),
        Since(4),
        Scope.SCRIPTS,
    ] = True
    env: Annotated[
        _Variables,
        Meta(description="environment variables of the workers; not for secrets"),
        Since(4),
        Scope.BOTH,
    ] = {}
    code: Annotated[
        Annotated[
            str,
            Meta(
                max_length=MAX_PATH_CHARACTERS,
                description="the code that is uploaded: in a file a directory, which 'distroml submit' sends; in the API the "
                "name that POST /api/code gave it",
            ),
        ]
        | None,
        Since(4),
        Scope.BOTH,
    ] = None
    keep: Annotated[
        tuple[Annotated[str, Meta(min_length=1, max_length=MAX_PATH_CHARACTERS)], ...],
        Meta(
            max_length=MAX_PATTERNS,
            description="which of the files that a script writes survive their node, as .gitignore-style patterns",
        ),
        Since(4),
        Scope.SCRIPTS,
    ] = ("*",)
    environment: Annotated[
        Annotated[
            str,
            Meta(
                min_length=1,
                max_length=MAX_PATH_CHARACTERS,
                description="a requirements file, project, lock file or conda file in the code, whose packages each node installs once",
            ),
        ]
        | None,
        Since(4),
        Scope.BOTH,
    ] = None
    secrets: Annotated[
        tuple[_VariableName, ...],
        Meta(
            max_length=MAX_VARIABLES,
            description="names of secrets that the nodes have; workers get them as environment variables",
        ),
        Since(4),
        Scope.BOTH,
    ] = ()
    project: Annotated[
        Name,
        Meta(
            description="the project that the job belongs to; default: the only one that you may submit to, else 'default'"
        ),
        Since(5),
        Scope.BOTH,
    ] = DEFAULT_PROJECT
    preemptible: Annotated[
        bool,
        Meta(
            description="false: it is never preempted for another job, if its project lets jobs opt out"
        ),
        Since(5),
        Scope.BOTH,
    ] = True
    tags: Annotated[Tags, Since(5), Scope.BOTH] = {}
    notes: Annotated[Notes, Since(5), Scope.BOTH] = ""
    group: Annotated[Group, Since(5), Scope.BOTH] = ""
    params: Annotated[Params, Since(5), Scope.BOTH] = {}
    webhook: Annotated[WebhookUrl | None, Since(5), Scope.BOTH] = None
    tracking: Annotated[Tracking | None, Since(5), Scope.BOTH] = None
    hang_limit_s: Annotated[
        Annotated[
            float,
            Meta(
                ge=1,
                le=7 * 86_400,
                description="seconds without progress after which the job hangs and restarts, also in its first step and in "
                "evaluations; null: its step times and the nodes' settings decide",
            ),
        ]
        | None,
        Since(8),
        Scope.BOTH,
    ] = None
    after: Annotated[
        Annotated[
            Name,
            Meta(
                description="id of a job that must have completed before this one starts; a script begins with its files"
            ),
        ]
        | None,
        Since(8),
        Scope.BOTH,
    ] = None
    continues: Annotated[
        Annotated[
            Name,
            Meta(
                description="id of an ended job whose files the script begins with and resumes from, as if it had saved them "
                "itself; 'distroml resubmit' sets it"
            ),
        ]
        | None,
        Since(8),
        Scope.SCRIPTS,
    ] = None
    node_selector: Annotated[Selector, Since(10), Scope.BOTH] = ""
    in_place: Annotated[
        bool,
        Meta(
            description="whether a script that uses Trainer, Lightning or Accelerate recovers in place: survivors keep their "
            "processes, and no step is lost"
        ),
        Since(12),
        Scope.SCRIPTS,
    ] = False
    huggingface: Annotated[HuggingFace | None, Since(12)] = None
    topology: Annotated[Topology, Since(14), Scope.BOTH] = Topology()
    backfill: Annotated[
        Annotated[
            bool,
            Meta(
                description="whether it may start out of turn if time_limit_s ends it before the jobs ahead can start; "
                "null: in a cluster whose nodes have the label zone, rack or switch"
            ),
        ]
        | None,
        Since(14),
        Scope.BOTH,
    ] = None
    health: Annotated[Health, Since(15)] = Health()
    strict: Annotated[
        bool,
        Meta(
            description="whether the job fails, instead of warning, where the runtime cannot tell how to merge, weight or "
            "restore something of the adapter's"
        ),
        Since(17),
    ] = False
    image: Annotated[
        Annotated[
            str,
            Meta(
                max_length=512,
                description="a container image in which the job runs, with Podman; it needs Python, but no DistroML",
            ),
        ]
        | None,
        Since(17),
        Scope.BOTH,
    ] = None
    mounts: Annotated[
        tuple[Annotated[str, Meta(max_length=MAX_PATH_CHARACTERS)], ...],
        Meta(
            max_length=32,
            description="paths of the nodes that a job with an image sees, each as SOURCE[:TARGET][:ro]",
        ),
        Since(17),
        Scope.BOTH,
    ] = ()
    python: Annotated[
        Annotated[
            str,
            Meta(
                max_length=MAX_PATH_CHARACTERS,
                description="the job's Python: a version such as '3.12', or the path of an interpreter on the nodes; an "
                "environment then gets none of the node's packages",
            ),
        ]
        | None,
        Since(17),
        Scope.BOTH,
    ] = None
    param_dtype: Annotated[
        Annotated[
            str,
            Meta(
                description="fsdp and hsdp: the type in which weight matrices are gathered, bf16 or fp16 as in precision; "
                "null: their own"
            ),
        ]
        | None,
        Since(17),
    ] = None

    @property
    def backend(self) -> str:
        """What connects an adapter's workers. A GPU per worker and ``nccl`` are two ways to say the same."""
        return "nccl" if self.resources.gpus_per_worker else self.distributed.backend

    @property
    def names_gpus(self) -> bool:
        """Whether it sets the variable that chooses GPUs, so that the cluster leaves the choice to it."""
        return VISIBLE_GPUS in self.env or VISIBLE_GPUS in self.secrets

    @property
    def is_given_gpus(self) -> bool:
        """Whether the scheduler chooses a GPU for each worker."""
        return self.backend == "nccl" and not self.names_gpus

    @property
    def has_own_stack(self) -> bool:
        """Whether it brings a Python or packages, so that those of the nodes do not tell what it has."""
        return bool(self.environment or self.python or self.image)

    @property
    def saves(self) -> bool:
        """Whether its workers save checkpoints; what a script saves is its own."""
        return self.checkpointing.enabled and self.script is None


def parse_spec(body: bytes, document: Any = None) -> JobSpec:
    """Decode and validate a JSON job specification. A launcher before its script, such as torchrun, becomes fields.

    Args:
        document: the body as plain values, if the caller has decoded it already; 4.0 may become 4 in it.

    Raises:
        InvalidSpec: wrong JSON type, unknown field or value out of range; names the field.
        NotBuilt: a value that is known but not available in this version.
    """
    if document is None:
        document = plain_document(body)
    spec = _decoded(body, document)
    if spec.script is None:
        return spec
    from distroml.spec.frameworks import launchers  # most commands have no need of it

    make_whole(document, value_types(JobSpec, has_program=True))
    return convert_spec(launchers.without_launcher(document, validate=convert_spec)[0])


def _decoded(body: bytes, document: Any) -> JobSpec:
    try:
        spec = msgspec.json.decode(body, type=JobSpec)
        # Only the document tells whether 'enabled', or a field that an argument stands for, is set.
        if spec.compression.method is not None or spec.huggingface is not None:
            return convert_spec(document)
        check(spec)
    except (msgspec.ValidationError, InvalidSpec) as error:
        has_program = isinstance(document, dict) and document.get("entrypoint") is not None
        is_short = isinstance(document, dict) and (
            "tags" in document or "compression" in document or "huggingface" in document
        )
        if make_whole(document, value_types(JobSpec, has_program=has_program)) or is_short:
            return convert_spec(document)
        if isinstance(error, InvalidSpec):
            raise
        _refuse_field(error, document)
    except UNDECODABLE as error:
        raise wrong_syntax(error, body) from None
    return _with_one_node(spec, document)


def convert_spec(document: Any) -> JobSpec:
    """Validate a job specification already decoded from YAML or TOML; errors as ``parse_spec``."""
    try:
        spec = msgspec.convert(with_plain_compression(with_plain_tags(document)), type=JobSpec)
    except msgspec.ValidationError as error:
        _refuse_field(error, document)
    if spec.huggingface is not None and spec.script is None:
        from distroml.spec.frameworks.trainer_arguments import with_arguments_applied

        spec = with_arguments_applied(spec, document)
    check(spec)
    return _with_one_node(spec, document)


def _refuse_field(error: msgspec.ValidationError, document: Any) -> NoReturn:
    from distroml.spec.frameworks.fine_tunes.unsupported import refuse_unsupported

    refuse_unsupported(document, field_paths(JobSpec))
    raise wrong_field(error, document, JobSpec) from None


def _with_one_node(spec: JobSpec, document: Any) -> JobSpec:
    """Only the document tells whether ``nodes: 1`` was chosen."""
    if not asks_for_one_node(document):
        return spec
    check_topology(spec.topology, one_node=True)
    return replace(spec, resources=replace(spec.resources, one_node=True))


def without_implied_one_node(spec: JobSpec, body: bytes | dict[str, Any]) -> JobSpec:
    """Return the specification without ``one_node``, unless the body names that field itself."""
    document = body if isinstance(body, dict) else plain_document(body)
    if not spec.resources.one_node or document.get("resources", {}).get("one_node"):
        return spec
    return replace(spec, resources=replace(spec.resources, one_node=False))
