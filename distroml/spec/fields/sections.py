"""The sections of ``JobSpec``, with the limits and choices that their fields declare.

Each class sets ``__module__`` to the module that exports it, because pickles of every release refer to it by that name.
String annotations would be resolved in that module too, so this file must not postpone the evaluation of annotations.
"""

from typing import Annotated, Final

from msgspec import Meta, Struct

from distroml.spec.fields import Scope, Since
from distroml.spec.names import MAX_REFERENCE_CHARACTERS

MAX_WORKERS: Final = 1024
"""The most ranks of a job without a script, and the most spares that a job can ask for."""
MAX_SCRIPT_RANKS: Final = 8192
MAX_HOSTS: Final = 1280
"""The most hosts of one job at a time, including those that wait as spares."""
FEW_HOSTS: Final = 16
"""The most hosts of which each may hear of all others. A cluster or run with more is large: only some of its hosts do."""
MAX_COPIES: Final = 4
MAX_INTERVAL_STEPS: Final = 1_000_000
MAX_ROUND_STEPS: Final = 2000
"""The maximum number of local steps between synchronizations.

Their metrics are reported together and must fit a worker's buffer.
"""

STRATEGIES: Final[dict[str, tuple[str, ...]]] = {
    "data_parallel": ("reduction",),
    "zero": ("copies", "zero_stage", "gather_after_update", "reduction"),
    "fsdp": ("copies", "mesh", "reduction"),
    "hsdp": ("copies", "mesh", "reduction"),
    "pipeline": ("copies", "mesh", "schedule", "reduction"),
    "tensor": ("copies", "mesh"),
    "hybrid": ("copies", "mesh", "schedule"),
    "local_sgd": ("copies", "sync_every_n_steps", "copy_every_n_syncs"),
    "diloco": ("copies", "sync_every_n_steps", "copy_every_n_syncs", "outer_lr", "outer_momentum"),
    "parameter_server": ("copies", "servers", "max_staleness"),
}
"""Map from each strategy to the strategy-specific fields of ``distributed`` that it reads."""
ALIASES: Final = {"pipeline_parallel": "pipeline", "tensor_parallel": "tensor"}
SCHEDULES: Final = ("1f1b", "gpipe", "interleaved", "zero_bubble")

METHODS: Final[dict[str, tuple[str, ...]]] = {
    "bf16": (),
    "fp16": (),
    "powersgd": ("rank", "copy_every_n_steps"),
    "topk": ("ratio", "copy_every_n_steps"),
    "onebit": ("copy_every_n_steps",),
}
"""Map from each compression method to the method-specific fields of ``compression`` that it reads."""
DEFAULT_METHOD: Final = "bf16"

MAX_MIXED: Final = 32
AUDIT_EVERY_N_STEPS: Final = 100
MAX_SKIP_RANGES: Final = 1000
MIN_SPIKE_WINDOW: Final = 20

_Count = Annotated[int, Meta(ge=1, le=MAX_WORKERS)]
_Steps = Annotated[int, Meta(ge=1, le=MAX_INTERVAL_STEPS)]
_Step = Annotated[int, Meta(ge=1, le=1_000_000_000)]
_Range = Annotated[tuple[_Step, ...], Meta(min_length=2, max_length=2)]
"""An inclusive step range. A fixed-length tuple in a union with a bounded number would make msgspec crash the garbage
collector.
"""


class Resources(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """The workers, GPUs, memory and CPUs of a job."""

    __module__ = "distroml.spec"

    workers: Annotated[
        int,
        Meta(
            ge=1,
            le=MAX_SCRIPT_RANKS,
            description="number of workers, at most 1024 without a script; all of them start or none, unless min_workers "
            "is set",
        ),
        Scope.BOTH,
    ] = 1
    min_workers: Annotated[
        Annotated[
            int,
            Meta(
                ge=1,
                le=MAX_SCRIPT_RANKS,
                description="minimum number of workers to run with when too few slots are free; null: the value of workers",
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
            description="number of standby processes, each in a slot of its own, that replace a lost worker at once",
        ),
        Scope.BOTH,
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
            le=MAX_HOSTS,
            description="number of nodes to spread a script's workers over, if that many have free slots; more are used if "
            "needed. An explicit 1 sets one_node, unless all fields of resources are written out or no node could "
            "hold the job",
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
            Meta(
                ge=0.01,
                le=4096,
                description="CPU limit of one worker and its child processes, in CPUs; the project's limit applies if it is "
                "lower, or if this is null",
            ),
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
            description="words that the GPUs' model name must contain, such as 'A100' or 'A100 80GB'; empty: any model",
        ),
        Since(11),
        Scope.BOTH,
    ] = ""
    deterministic_kernels: Annotated[
        bool,
        Meta(
            description="whether GPUs use only deterministic kernels; if false, results may not be bitwise identical after a "
            "failure"
        ),
        Since(11),
    ] = True

    @property
    def fewest(self) -> int:
        """The minimum number of ranks with which the job can run."""
        return self.workers if self.min_workers is None else self.min_workers


class Hyperparameters(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """Batch size, epochs and optimizer settings."""

    __module__ = "distroml.spec"

    batch_size: Annotated[
        int, Meta(ge=1, le=1_048_576, description="global batch size, summed over all workers")
    ] = 64
    lr: Annotated[float, Meta(gt=0.0, le=1000.0, description="learning rate")] = 1e-3
    epochs: Annotated[int, Meta(ge=1, le=1_000_000, description="passes over the dataset")] = 1
    optimizer: Annotated[str, Meta(description="adam, adamw or sgd")] = "adam"
    weight_decay: Annotated[
        float, Meta(ge=0.0, le=10.0, description="weight decay coefficient of the optimizer")
    ] = 0.0
    momentum: Annotated[float, Meta(ge=0.0, lt=1.0, description="momentum factor; sgd only")] = 0.0
    accumulate: Annotated[
        int,
        Meta(
            ge=1,
            le=65_536,
            description="gradient accumulation: number of micro-batches into which each worker splits its share of a batch; "
            "saves memory without changing the batch size",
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
    """When and where checkpoints are saved, and which are retained."""

    __module__ = "distroml.spec"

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
    best_is: Annotated[
        str, Meta(description="whether the best value of best_metric is its min or max")
    ] = "min"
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
    """A rule that completes the job when an evaluation metric stops improving."""

    __module__ = "distroml.spec"

    metric: Annotated[
        str, Meta(min_length=1, max_length=128, description="evaluation metric to monitor")
    ] = "eval_loss"
    patience: Annotated[
        int,
        Meta(
            ge=1,
            le=1_000_000,
            description="number of consecutive evaluations without improvement before the job stops",
        ),
    ] = 3
    best_is: Annotated[
        str, Meta(description="whether the best value of the metric is its min or max")
    ] = "min"
    min_delta: Annotated[
        float, Meta(ge=0.0, description="an improvement must be larger than this")
    ] = 0.0


class InitFrom(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """The initial state of a new job: another job's committed checkpoint, or a file of weights."""

    __module__ = "distroml.spec"

    job: (
        Annotated[
            str,
            Meta(
                min_length=1,
                max_length=64,
                description="id or unique name of the job whose checkpoint to start from",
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
        Meta(
            description="whether to load only the weights and start at step 0, instead of resuming from the checkpoint's step"
        ),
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


class Mix(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """A weighted mix of registered datasets."""

    __module__ = "distroml.spec.datasets"

    mix: Annotated[
        dict[str, float],
        Meta(
            max_length=MAX_MIXED,
            description="weights by dataset, such as {wiki@3: 0.7, code@1: 0.3}: their shares of the samples",
        ),
    ]


DatasetChoice = (
    Annotated[
        str,
        Meta(
            max_length=MAX_REFERENCE_CHARACTERS,
            description="synthetic, digits or text; or a registered dataset: wiki@3, or wiki for its newest version",
        ),
    ]
    | Mix
)


class MeshShape(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """The sizes of the four parallelism axes, whose product must equal resources.workers."""

    __module__ = "distroml.spec.strategies"

    replica: Annotated[_Count, Meta(description="replicas of the whole model")] = 1
    shard: Annotated[
        _Count, Meta(description="number of shards into which each parameter is split")
    ] = 1
    pipeline: Annotated[_Count, Meta(description="number of pipeline stages")] = 1
    tensor: Annotated[
        _Count, Meta(description="number of tensor-parallel slices of each layer")
    ] = 1


class Distributed(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """The parallelism strategy and its settings."""

    __module__ = "distroml.spec.strategies"

    strategy: Annotated[str, Meta(description=", ".join(STRATEGIES)), Scope.BOTH] = "data_parallel"
    backend: Annotated[
        str,
        Meta(
            description="gloo or nccl. Each worker has a GPU of its own, and NCCL connects them, if this is nccl or resources.gpus_per_worker is 1"
        ),
    ] = "gloo"
    reduction: Annotated[
        str,
        Meta(
            description="deterministic (gradients summed in the order of logical shards: bitwise identical "
            "whatever fails and however many workers there are) or fast (summed in any order, by NCCL's own collectives, "
            "and under sharding after each micro-batch: fewer launches and less memory, but not bitwise identical)"
        ),
    ] = "deterministic"
    mesh: Annotated[MeshShape | None, Since(6)] = None
    copies: Annotated[
        int,
        Meta(
            ge=1,
            le=MAX_COPIES,
            description="number of workers, on different nodes, that hold each piece of a sharded state; with 1, losing a "
            "worker loses the steps since the last checkpoint",
        ),
        Since(6),
        Scope.BOTH,
    ] = 2
    zero_stage: Annotated[
        Annotated[
            int,
            Meta(
                ge=1,
                le=2,
                description="zero: 1 shards optimizer state, 2 gradients too (stage 3 is the strategy fsdp); null: 2 unless "
                "the adapter may need unsharded gradients",
            ),
        ]
        | None,
        Since(6),
    ] = None
    gather_after_update: Annotated[
        bool,
        Meta(
            description="zero: whether train_step sees unsharded weights after optimizer.step(), at the cost of copying the "
            "worker's pieces in each step"
        ),
        Since(6),
    ] = False
    schedule: Annotated[
        str,
        Meta(description=f"order of a pipeline's micro-batches: {', '.join(SCHEDULES)}"),
        Since(6),
    ] = "1f1b"
    sync_every_n_steps: Annotated[
        int,
        Meta(
            ge=1,
            le=MAX_ROUND_STEPS,
            description="local_sgd and diloco: local steps between synchronizations",
        ),
        Since(6),
    ] = 20
    copy_every_n_syncs: Annotated[
        _Steps,
        Meta(
            description="local_sgd and diloco: rounds between copies of a worker's optimizer state to another one; a recovery "
            "repeats the steps since the last copy"
        ),
        Since(6),
    ] = 5
    outer_lr: Annotated[
        float,
        Meta(gt=0.0, le=10.0, description="diloco: learning rate of the outer optimizer"),
        Since(6),
    ] = 0.7
    outer_momentum: Annotated[
        float,
        Meta(ge=0.0, lt=1.0, description="diloco: Nesterov momentum of the outer optimizer"),
        Since(6),
    ] = 0.9
    servers: Annotated[
        _Count,
        Meta(description="parameter_server: how many of the workers hold the parameters"),
        Since(6),
    ] = 1
    max_staleness: Annotated[
        int,
        Meta(
            ge=0,
            le=64,
            description="parameter_server: by how many steps a worker's weights may lag behind",
        ),
        Since(6),
    ] = 0

    @property
    def kind(self) -> str:
        """The strategy's canonical name, with aliases resolved."""
        return ALIASES.get(self.strategy, self.strategy)


class Compression(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """Compression of the gradients that workers exchange."""

    __module__ = "distroml.spec.strategies"

    enabled: Annotated[
        bool,
        Meta(description="whether gradients are compressed; left out: true if a method is named"),
    ] = False
    method: Annotated[
        Annotated[str, Meta(description=f"{', '.join(METHODS)}; null: {DEFAULT_METHOD}")] | None,
        Since(6),
    ] = None
    rank: Annotated[
        int,
        Meta(ge=1, le=1024, description="powersgd: rank of each matrix's approximation"),
        Since(6),
    ] = 4
    ratio: Annotated[
        float,
        Meta(gt=0.0, le=1.0, description="topk: the share of the elements that is sent"),
        Since(6),
    ] = 0.01
    copy_every_n_steps: Annotated[
        _Steps,
        Meta(
            description="powersgd, topk and onebit: steps between copies of a worker's error feedback to another one; a "
            "recovery repeats the steps since the last copy"
        ),
        Since(6),
    ] = 50

    @property
    def codec(self) -> str | None:
        """The compression method in effect, or None if gradients are sent uncompressed."""
        return (self.method or DEFAULT_METHOD) if self.enabled else None

    @property
    def has_error_feedback(self) -> bool:
        """Whether the method uses error feedback, so that each logical shard stores its compression residual."""
        return self.codec in ("powersgd", "topk", "onebit")


class Health(Struct, frozen=True, gc=False, forbid_unknown_fields=True, kw_only=True):
    """Checks for corruption, divergence and slow ranks."""

    __module__ = "distroml.spec.health"

    compare_every_n_steps: (
        Annotated[
            int,
            Meta(
                ge=0,
                le=MAX_INTERVAL_STEPS,
                description="steps between comparisons of the workers' copies of weights and optimizer state, in addition to "
                "those before checkpoints; 0: no comparisons at all; null: as often as 1 % of the step time allows",
            ),
        ]
        | None
    ) = None
    audit_every_n_steps: (
        Annotated[
            int,
            Meta(
                ge=0,
                le=MAX_INTERVAL_STEPS,
                description="steps per recomputation, which repeats a step on other nodes and compares; 1: every step, 0: none; "
                f"null: {AUDIT_EVERY_N_STEPS}, or none if the adapter has its own train_step",
            ),
        ]
        | None
    ) = None
    repeat_not_finite: Annotated[
        bool,
        Meta(
            description="a step whose loss or gradients are NaN or infinite is computed again before the update"
        ),
    ] = True
    on_divergence: (
        Annotated[
            str,
            Meta(
                description="action when the loss spikes or is not finite: stop, skip or rollback; null: continue training"
            ),
        ]
        | None
    ) = None
    spike_factor: (
        Annotated[
            float,
            Meta(
                ge=1,
                le=1e9,
                description="a loss is a spike if it exceeds the typical loss by this multiple of the largest recent deviation; "
                "null: only non-finite losses count",
            ),
        ]
        | None
    ) = 6.0
    spike_min_rise: (
        Annotated[
            float,
            Meta(
                ge=0,
                le=1e30,
                description="minimum amount by which a spike exceeds the typical loss; null: a tenth of the typical loss or of "
                "its decrease so far",
            ),
        ]
        | None
    ) = None
    spike_window: Annotated[
        int,
        Meta(
            ge=MIN_SPIKE_WINDOW,
            le=1000,
            description="number of recent trained steps that spike detection considers",
        ),
    ] = 100
    max_skips: Annotated[
        int,
        Meta(
            ge=1,
            le=1000,
            description="skip: number of recent skips after which the next spike fails the job",
        ),
    ] = 10
    rollback_before_steps: Annotated[
        int,
        Meta(
            ge=0,
            le=MAX_INTERVAL_STEPS,
            description="rollback: trained steps before a spike that are undone and skipped",
        ),
    ] = 10
    rollback_after_steps: Annotated[
        int,
        Meta(
            ge=0,
            le=MAX_INTERVAL_STEPS,
            description="rollback: steps after a spike that are skipped",
        ),
    ] = 10
    max_rollbacks: Annotated[
        int,
        Meta(
            ge=1,
            le=7,
            description="rollback: number of recent rollbacks after which the next spike fails the job",
        ),
    ] = 3
    slow_ranks: (
        Annotated[
            str,
            Meta(
                description="what happens to a rank that keeps the others waiting: move (it leaves a slow host), report or off; "
                "null: move, if the strategy allows it"
            ),
        ]
        | None
    ) = None
    skip_steps: Annotated[
        tuple[_Step | _Range, ...],
        Meta(
            max_length=MAX_SKIP_RANGES,
            description="steps whose batches are skipped, counted from 1; each entry is a step or a range [first, last]",
        ),
    ] = ()
