"""The top-level fields of a job specification.

``JobSpec`` sets ``__module__`` and needs eagerly evaluated annotations, for the reason explained in ``sections``.
"""

from typing import Annotated

from msgspec import Meta, Struct

from distroml.spec.fields import Scope, Since
from distroml.spec.fields.sections import (
    Checkpointing,
    Compression,
    DatasetChoice,
    Distributed,
    EarlyStopping,
    Health,
    Hyperparameters,
    InitFrom,
    Resources,
)
from distroml.spec.frameworks.huggingface_section import HuggingFace
from distroml.spec.gpus import VISIBLE_GPUS
from distroml.spec.labels import Group, Notes, Params, Tags
from distroml.spec.messages import MAX_OPTION_CHARACTERS, NAME_RULE
from distroml.spec.names import DEFAULT_PROJECT, WebhookUrl
from distroml.spec.node_labels import Selector, Topology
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


class JobSpec(Struct, frozen=True, gc=False, forbid_unknown_fields=True, kw_only=True):
    """A training job as submitted. Every field has a default and a documented range."""

    __module__ = "distroml.spec"

    name: Annotated[Name, Scope.BOTH] = "job"
    framework: Annotated[
        str,
        Meta(
            description="pytorch, huggingface (a fine-tune that needs no code), or jax or tensorflow (the entrypoint is a "
            "JaxAdapter or KerasAdapter)"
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
            description="autocast type of forward passes: fp32, bf16 or fp16; weights keep their type"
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
                description="running time in seconds after which the job saves its state and finishes; it includes recoveries but "
                "not pauses",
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
        Annotated[
            int,
            Meta(
                ge=1,
                le=1_000_000_000,
                description="total number of steps; null: determined by hyperparameters.epochs",
            ),
        ]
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
                description="command that each worker runs as under torchrun, such as 'python train.py --lr 0.1'; replaces "
                "entrypoint and model, and dataset may name only a registered dataset",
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
            description="arguments appended to the script's command when it restarts after a save, such as "
            "'--init_from=resume'; an argument with * is replaced by the matching path with the highest number",
        ),
        Since(4),
        Scope.SCRIPTS,
    ] = ""
    standby: Annotated[
        bool,
        Meta(
            description="whether each worker of a script starts a standby process in advance, which takes over after a "
            "failure; this uses extra memory"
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
                description="the job's code: in a specification file, a directory that 'distroml submit' uploads; in the API, the "
                "name that POST /api/code returned",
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
            description=".gitignore-style patterns of the script's output files that are stored, and so survive the loss of "
            "their node",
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
            description="whether the job may be preempted for another job; false requires a project that lets jobs opt out"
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
                description="seconds without progress after which the job counts as hung and restarts, even in its first step or "
                "an evaluation; null: derived from its step times and the nodes' settings",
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
                description="id of a job that must complete before this one starts; a script inherits that job's files"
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
                description="id of a finished job whose files the script inherits and resumes from; 'distroml resubmit' sets it"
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
                description="whether the job may start out of turn if time_limit_s guarantees that it finishes before the jobs "
                "ahead can start; null: true if nodes have the label zone, rack or switch"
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
            description="whether the job fails, instead of warning, when the runtime cannot determine how to merge, weight or "
            "restore one of the adapter's values"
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
            description="paths on the nodes to mount into the job's container, each as SOURCE[:TARGET][:ro]",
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
                description="fsdp and hsdp: the type in which weight matrices are gathered, bf16 or fp16, which must equal "
                "precision; null: the weights' own type"
            ),
        ]
        | None,
        Since(17),
    ] = None

    @property
    def backend(self) -> str:
        """The effective communication backend. A GPU per worker implies ``nccl``, and vice versa."""
        return "nccl" if self.resources.gpus_per_worker else self.distributed.backend

    @property
    def names_gpus(self) -> bool:
        """Whether the job sets ``CUDA_VISIBLE_DEVICES`` itself, so that the cluster does not choose its GPUs."""
        return VISIBLE_GPUS in self.env or VISIBLE_GPUS in self.secrets

    @property
    def is_given_gpus(self) -> bool:
        """Whether the scheduler chooses a GPU for each worker."""
        return self.backend == "nccl" and not self.names_gpus

    @property
    def has_own_stack(self) -> bool:
        """Whether the job has its own Python, environment or image, so that the nodes' packages do not describe it."""
        return bool(self.environment or self.python or self.image)

    @property
    def saves(self) -> bool:
        """Whether the runtime saves checkpoints for this job. Scripts save their own."""
        return self.checkpointing.enabled and self.script is None
