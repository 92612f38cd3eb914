# Generated from the API's OpenAPI document. Do not edit; run: python -m tests.client.generate_types
# fmt: off
"""The responses of the HTTP API, for type checkers and editors. At run time each is a plain ``dict``.

A key is ``NotRequired`` where the document does not require it: it has a default, and a node may leave it out.
"""

from typing import Any, Literal, NotRequired, TypedDict


class AllowedDestinations(TypedDict):
    allowed: list[str]


JobStatus = Literal["CANCELLED", "CHECKPOINTING", "COMPLETED", "FAILED", "PAUSED", "QUEUED", "RECOVERING", "RUNNING", "STARTING", "STOPPING"]


class StepTiming(TypedDict):
    step_s: float
    data_s: float
    compute_s: float
    communication_s: float
    idle_s: float
    slowest_s: NotRequired[float]
    bytes_sent: NotRequired[int | None]
    bytes_uncompressed: NotRequired[int | None]
    data_wait_s: NotRequired[float | None]


class Standby(TypedDict):
    pid: int
    ready: bool
    memory_bytes: NotRequired[int]
    rehearsal_pid: NotRequired[int | None]
    is_warm: NotRequired[bool]
    why_no_rehearsal: NotRequired[str]


class WorkerView(TypedDict):
    rank: int
    node: str
    pid: int | None
    phase: str
    step: int
    worker: NotRequired[int | None]
    timing: NotRequired[StepTiming | None]
    worker_pid: NotRequired[int | None]
    standby: NotRequired[Standby | None]
    data_waiting_s: NotRequired[float]
    data_problem: NotRequired[str]
    gpu: NotRequired[str | None]


Readiness = Literal["cold", "rehearsing", "warm"]


class LaterRehearsal(TypedDict):
    rank: int
    readiness: Readiness


class SpareFact(TypedDict):
    generation: int
    rank: int
    readiness: Readiness
    later: NotRequired[list[LaterRehearsal]]
    why_cold: NotRequired[str]


class GenerationView(TypedDict):
    number: int
    reason: str
    formed_at: str
    running_at: str | None
    resume_step: int
    checkpoint_step: int | None
    world_size: NotRequired[int]
    nodes: NotRequired[int]
    planned: NotRequired[bool]
    joining: NotRequired[list[int]]
    spares: NotRequired[list[str]]


class CheckpointSummary(TypedDict):
    count: int
    newest_step: int | None
    newest_finite: NotRequired[bool | None]
    verified_step: NotRequired[int | None]


Loss = Literal["everything", "no_step", "steps_since_save"]


class StateWrite(TypedDict):
    fits: bool
    is_estimate: bool
    reason: str


Restore = Literal["replay", "restart", "rollback"]


class Plan(TypedDict):
    restore: Restore
    reason: str
    takes_snapshots: NotRequired[bool]


Sequel = Literal["ends", "resizes", "resizes_without_state", "spare", "waits"]


class HostLoss(TypedDict):
    sequel: Sequel
    reason: str
    advice: NotRequired[str]


class Protection(TypedDict):
    loses: Loss
    save_step: int | None
    reason: str
    advice: str
    reasons: NotRequired[list[str]]
    changes: NotRequired[list[str]]
    may_change_result: NotRequired[bool]
    state_write: NotRequired[StateWrite | None]
    is_provisional: NotRequired[bool]
    plan: NotRequired[Plan | None]
    host_loss: NotRequired[HostLoss | None]


class Checked(TypedDict):
    replicas_step: NotRequired[int | None]
    rates_step: NotRequired[int | None]
    batches_step: NotRequired[int | None]


class PlatformView(TypedDict):
    processor: str
    instructions: str
    gpu: str
    torch: str
    threads: int
    rounding: str
    first_step: int
    last_step: int


class ResultView(TypedDict):
    state_digest: str
    sample_digest: str
    step: int
    epoch: int
    metrics: dict[str, float | None]
    not_finite: NotRequired[dict[str, str]]
    checkpoint_step: int | None
    duration_s: float
    platforms: NotRequired[list[PlatformView]]
    not_finite_step: NotRequired[int | None]
    skipped_steps: NotRequired[list[list[int]]]
    deterministic_kernels: NotRequired[bool | None]


TrackerStatus = Literal["ABANDONED", "FINISHED", "FOLLOWING", "PENDING", "RETRYING"]


class TrackerView(TypedDict):
    status: TrackerStatus
    link: str | None
    step: int | None
    incomplete: bool
    last_error: str | None
    last_error_at: str | None


class LayoutView(TypedDict):
    strategy: str
    compression: str | None
    mesh: dict[str, int]
    holders: list[list[int]]
    warning: str


class Lanes(TypedDict):
    order: NotRequired[str]
    count: int
    window_chunks: int


class PinView(TypedDict):
    dataset: str
    digest: str
    samples: int
    weight: float
    lanes: Lanes


class UnstoredView(TypedDict):
    node: str | None
    kind: str
    message: str
    since: str


class ArchivedRunView(TypedDict):
    job_id: str
    run_id: str
    name: str
    project: str
    submitted_by: str
    tags: dict[str, str]
    notes: str
    group: str
    world_size: int
    status: JobStatus
    outcome: str | None
    reason: str
    generation: int
    restarts: int
    step: int
    total_steps: int | None
    epoch: int
    eta_s: float | None
    created_at: str
    changed_at: str
    started_at: str | None
    finished_at: str | None
    stop_requested: bool
    pause_requested: bool
    workers: list[WorkerView]
    spares: NotRequired[list[SpareFact]]
    current_generation: GenerationView | None
    checkpoints: CheckpointSummary
    incidents: int
    anomalies: NotRequired[dict[str, int]]
    metrics: dict[str, float | None]
    not_finite: NotRequired[dict[str, str]]
    not_finite_step: NotRequired[int | None]
    skipped_steps: NotRequired[list[list[int]]]
    audits_all: NotRequired[bool]
    protection: NotRequired[Protection | None]
    checked: NotRequired[Checked | None]
    result: ResultView | None
    trackers: NotRequired[dict[str, TrackerView]]
    trace_id: NotRequired[str | None]
    layout: NotRequired[LayoutView | None]
    datasets: NotRequired[list[PinView]]
    has_files: NotRequired[bool]
    unstored: NotRequired[list[UnstoredView]]
    arithmetic: NotRequired[int | None]
    spec: dict[str, Any]
    forgotten_at: str | None


class ArchivedRunList(TypedDict):
    runs: list[ArchivedRunView]
    next_cursor: int | None


class AttentionSubject(TypedDict):
    type: Literal["cluster", "job", "node"]
    id: str
    name: str
    project: NotRequired[str | None]


class AttentionItem(TypedDict):
    kind: str
    severity: Literal["error", "warning"]
    subject: AttentionSubject
    problem: str
    advice: str
    since: NotRequired[str | None]


class AttentionList(TypedDict):
    items: list[AttentionItem]
    omitted: dict[str, int]
    cluster_checked: bool


class AuditRow(TypedDict):
    index: int
    at: str
    who: str
    token_id: str
    address: str
    action: str
    project: str
    target: str
    outcome: str


class AuditPage(TypedDict):
    records: list[AuditRow]
    next_cursor: str | None


class LastBackupView(TypedDict):
    at: str
    index: int
    with_files: bool
    overdue: bool


class BackupState(TypedDict):
    recorded: bool
    last: LastBackupView | None


Role = Literal["admin", "read", "submit"]


class CallerView(TypedDict):
    accounts: bool
    name: str
    roles: dict[str, Role]
    token_id: str | None
    expires_at: str | None


class ChangesMessage(TypedDict):
    type: Literal["changes"]
    changed: list[str]
    progressed: list[str]
    removed: list[str]
    complete: bool


class DataCursor(TypedDict):
    epoch: int
    batch: int


class ShardView(TypedDict):
    rank: int
    file: str
    size_bytes: int
    header_sha256: str


class Region(TypedDict):
    shape: list[int]
    offsets: list[int]
    sizes: list[int]


class TensorView(TypedDict):
    name: str
    dtype: str
    shape: list[int]
    file: str
    offset: int
    length: int
    codec: str
    blake3: list[str]
    region: NotRequired[Region]


class DatasetRead(TypedDict):
    dataset: str
    digest: str
    samples: int
    weight: float
    lanes: int
    samples_consumed: int


class NextSample(TypedDict):
    shard: int
    dataset: str
    epoch: int
    file: str
    sample: int
    id: int


class DataPosition(TypedDict):
    datasets: list[DatasetRead]
    samples_consumed: int
    batches_per_epoch: int
    shards: int
    places: list[NextSample]


class CheckpointDetail(TypedDict):
    step: int
    epoch: int
    generation: int
    status: str
    reason: str
    committed_at: str
    directory: str
    manifest: str
    manifest_sha256: str
    size_bytes: int
    shards: int
    store: NotRequired[str]
    refers_to: NotRequired[list[str]]
    metric: NotRequired[float | None]
    metric_not_finite: NotRequired[str | None]
    save_request: NotRequired[int]
    finite: NotRequired[bool | None]
    job_id: str
    run_id: str
    world_size: int
    strategy: str
    backend: str
    cursor: DataCursor
    has_optimizer: bool
    sample_digest: str
    files: list[ShardView]
    tensors: list[TensorView]
    data: NotRequired[DataPosition | None]


class CheckpointView(TypedDict):
    step: int
    epoch: int
    generation: int
    status: str
    reason: str
    committed_at: str
    directory: str
    manifest: str
    manifest_sha256: str
    size_bytes: int
    shards: int
    store: NotRequired[str]
    refers_to: NotRequired[list[str]]
    metric: NotRequired[float | None]
    metric_not_finite: NotRequired[str | None]
    save_request: NotRequired[int]
    finite: NotRequired[bool | None]


class CheckpointList(TypedDict):
    job_id: str
    checkpoints: list[CheckpointView]
    save_request: NotRequired[int]
    saved_request: NotRequired[int]
    verified_step: NotRequired[int | None]
    best_step: NotRequired[int | None]
    best_by: NotRequired[str]
    export_best: NotRequired[bool]


class ComingLevel(TypedDict):
    level: int
    brings: str | None


class NodeVersion(TypedDict):
    name: str
    role: str
    version: str | None
    newest_level: int | None
    holds_back: str


class Difference(TypedDict):
    node: str
    index: int


class ClusterView(TypedDict):
    level: int
    newest_level: int
    can_finish: bool
    coming: list[ComingLevel]
    nodes: list[NodeVersion]
    differing: list[Difference]


class RunView(TypedDict):
    run_id: str
    job_id: str
    name: str
    project: str
    submitted_by: str
    status: JobStatus
    outcome: str | None
    created_at: str
    started_at: str | None
    finished_at: str | None
    duration_s: float | None
    step: int
    restarts: int
    tags: dict[str, str]
    notes: str
    group: str
    params: dict[str, bool | int | float | str]
    metrics: dict[str, float | None]
    not_finite: dict[str, str]
    loss_metric: str | None
    reason: str
    total_steps: int | None
    progress: float | None
    eta_s: float | None
    world_size: int
    ranks: int
    data_waiting_s: float
    stop_requested: bool
    pause_requested: bool


class SeriesView(TypedDict):
    name: str
    rank: NotRequired[int | None]
    steps: list[int]
    values: list[float | None]
    times: NotRequired[list[float | None]]
    means: NotRequired[list[float | None]]
    not_finite: NotRequired[dict[str, str]]
    total: int
    whole_from_step: NotRequired[int]


class RunMetric(TypedDict):
    run_id: str
    final: float | None
    best: float | None
    best_step: int | None
    not_finite: dict[str, str]
    curve: SeriesView


class ComparedMetric(TypedDict):
    name: str
    best_is: Literal["max", "min"]
    best_run: str | None
    runs: list[RunMetric | None]


class Comparison(TypedDict):
    runs: list[RunView]
    differing_params: dict[str, list[bool | int | float | str | None]]
    common_params: dict[str, bool | int | float | str]
    metric_names: list[str]
    metrics: list[ComparedMetric]


TokenStatus = Literal["active", "expired", "revoked"]


class CreatedToken(TypedDict):
    token_id: str
    name: str
    roles: dict[str, Role]
    status: TokenStatus
    created_at: str
    created_by: str
    expires_at: str | None
    last_used_at: str | None
    revoked_at: str | None
    token: str | None


class DataShard(TypedDict):
    index: int
    start: int
    end: int


class DataShardPage(TypedDict):
    shards: list[DataShard]
    total: int
    next_offset: int | None


class FieldView(TypedDict):
    name: str
    type: str


class FindingView(TypedDict):
    file: str
    line: int
    reason: str


class DatasetDetails(TypedDict):
    reference: str
    project: str
    name: str
    version: int
    url: str
    format: str
    digest: str
    index: str
    files: int
    chunks: int
    samples: int
    size_bytes: int
    largest_chunk_bytes: int
    skipped: int
    shuffle: bool
    shard_size: int | None
    created_at: str
    created_by: str
    log_index: int
    fields: list[FieldView]
    classes: list[str]
    findings: list[FindingView]
    warnings: list[str]
    lanes: Lanes


class DatasetView(TypedDict):
    reference: str
    project: str
    name: str
    version: int
    url: str
    format: str
    digest: str
    index: str
    files: int
    chunks: int
    samples: int
    size_bytes: int
    largest_chunk_bytes: int
    skipped: int
    shuffle: bool
    shard_size: int | None
    created_at: str
    created_by: str
    log_index: int


TaskStatus = Literal["done", "failed", "running"]


class TaskView(TypedDict):
    job_id: str
    kind: Literal["index", "prepare", "verify"]
    name: str
    project: str
    url: str
    status: TaskStatus
    dataset: DatasetView | None
    reason: str
    notes: list[str]
    created_at: str
    finished_at: str | None


class DatasetList(TypedDict):
    datasets: list[DatasetView]
    tasks: list[TaskView]


class HostShare(TypedDict):
    node: str
    files: int
    size_bytes: int
    shards: list[int]


class PlacedFile(TypedDict):
    number: int
    name: str
    size_bytes: int
    samples: int


class DatasetPlacement(TypedDict):
    dataset: str
    job_id: str | None
    generation: int | None
    total_files: int
    hosts: list[HostShare]
    host: str | None
    files: list[PlacedFile]
    next_at: int | None


DeliveryStatus = Literal["DELIVERED", "FAILED", "PENDING"]


class DeliveryView(TypedDict):
    delivery_id: str
    project: str
    webhook_id: str | None
    job_id: str | None
    event: str
    url: str
    status: DeliveryStatus
    attempts: int
    result: str
    created_at: str
    next_attempt_at: str | None


class DeliveryList(TypedDict):
    deliveries: list[DeliveryView]


class DemandView(TypedDict):
    slots: int
    one_node: NotRequired[list[int]]
    pool_slots: NotRequired[int]
    unsuited: NotRequired[int]


class Finding(TypedDict):
    severity: Literal["error", "note", "warning"]
    node: str | None
    problem: str
    advice: NotRequired[str]


class Diagnosis(TypedDict):
    self: str
    leader: str | None
    urls: dict[str, str]
    heard: list[str]
    checks: dict[str, list[Finding]]


class DigestView(TypedDict):
    self: str
    index: int
    sha256: str


class ExecView(TypedDict):
    job_id: str
    exec_id: str
    rank: int
    node: str
    lease_s: float


class Explanation(TypedDict):
    slug: str
    title: str
    status: int
    meaning: str


class FieldName(TypedDict):
    name: str
    field: str
    runs: int
    values: list[str]


class FieldNames(TypedDict):
    metrics: list[FieldName]
    params: list[FieldName]
    tags: list[FieldName]
    runs: int
    complete: bool


Outlook = Literal["coming", "unservable", "waiting"]


class MissingSlots(TypedDict):
    selector: str
    gpus: bool
    gpu_model: str
    outlook: Outlook
    slots: NotRequired[int]
    jobs: NotRequired[int]
    job_id: str
    reason: NotRequired[str]


class IdleSlots(TypedDict):
    pool: str
    gpu_model: str
    slots: NotRequired[int]
    gpus: NotRequired[int]
    hosts: NotRequired[int]


class HeldJobs(TypedDict):
    cause: Literal["dependency", "quota", "storage"]
    jobs: NotRequired[int]
    slots: NotRequired[int]


class PoolForecast(TypedDict):
    name: str
    add: int
    hosts: int
    unsuited: int


class Forecast(TypedDict):
    index: int
    missing: list[MissingSlots]
    idle: list[IdleSlots]
    held: list[HeldJobs]
    pools: list[PoolForecast]
    needed: list[str]
    replace: NotRequired[list[str]]


class FreedView(TypedDict):
    jobs: list[str]
    size_bytes: int
    in_use: list[str]
    awaits_confirmation: NotRequired[bool]


GpuState = Literal["HEALTHY", "QUARANTINED", "SUSPECT"]


class GpuView(TypedDict):
    node: str
    index: int
    uuid: str
    model: str
    memory_bytes: int | None
    mig: bool
    links: list[int]
    state: GpuState
    drained: bool
    missing: bool
    usable: bool
    reason: str
    changed_at: str
    in_use: bool
    job_id: str | None
    job_name: str | None
    rank: int | None
    utilization_percent: int | None
    memory_used_bytes: int | None
    ecc_errors: int | None
    recovery_action: str


NodeStatus = Literal["ALIVE", "DRAINING", "LEFT", "LOST"]


class GpuNodeView(TypedDict):
    name: str
    status: NodeStatus
    driver_version: str | None
    cuda_version: str | None
    problem: str
    misfit: str


class GpuList(TypedDict):
    gpus: list[GpuView]
    nodes: list[GpuNodeView]


class HealthView(TypedDict):
    status: str
    reason: str
    ready: bool
    node: str
    version: str
    leader: str | None
    role: str
    term: int
    commit_index: int
    applied_index: int
    details: dict[str, Any]


class HeartbeatView(TypedDict):
    generation: int
    lost: list[int]


class ImportedJobView(TypedDict):
    job_id: str
    run_id: str
    steps: list[int]
    problem: str


class UnusableView(TypedDict):
    directory: str
    reason: str


class ImportView(TypedDict):
    store: str
    jobs: list[ImportedJobView]
    unusable: list[UnusableView]
    projects: dict[str, str]
    assumed: list[str]


FailureKind = Literal["checkpoint_away", "corrupt_checkpoint", "corrupt_state", "diverged", "error", "exit", "gpu", "hang", "heavy_data", "miscalculation", "node_left", "node_lost", "node_restarted", "not_finite", "other_rounding", "replicas_differ", "same_batches", "same_order", "skipped_updates", "slow_host", "slow_rank", "spike", "start_timeout", "state_gone"]


class Stack(TypedDict):
    ranks: list[int]
    thread: str
    frames: list[str]
    in_child: NotRequired[bool]
    gil_held: NotRequired[bool]
    count: NotRequired[int]


class Unanswered(TypedDict):
    ranks: list[int]
    reason: str


Activity = Literal["code", "collective", "debugger", "ending", "loader", "may_wait", "meeting", "message", "unknown"]


ProcessState = Literal["asleep", "disk", "failed", "finished", "holds_gil", "running", "stopped"]


class Spot(TypedDict):
    site: NotRequired[str]
    frames: NotRequired[list[str]]
    line: NotRequired[str]


class Collective(TypedDict):
    number: NotRequired[int]
    name: str
    tensors: NotRequired[str]


class GroupProgress(TypedDict):
    name: str
    ranks: NotRequired[list[int]]
    entered: int
    completed: int
    recent: NotRequired[list[Collective]]
    has_started: NotRequired[bool | None]
    pending_bytes: NotRequired[int]


class Standing(TypedDict):
    ranks: list[int]
    activity: NotRequired[Activity]
    state: NotRequired[ProcessState]
    spot: NotRequired[Spot]
    loader: NotRequired[Spot | None]
    call: NotRequired[str]
    error: NotRequired[str]
    failed_at_once: NotRequired[bool]
    peers: NotRequired[list[int]]
    groups: NotRequired[list[GroupProgress]]
    timeout_s: NotRequired[float]
    device: NotRequired[str]
    gpu: NotRequired[str]


HoldupKind = Literal["arrived", "circle", "late", "mismatch", "nobody_waits", "too_late", "unclear", "uneven"]


class Place(TypedDict):
    standing: Standing
    collective: NotRequired[Collective | None]
    missed: NotRequired[Collective | None]
    group: NotRequired[list[int]]
    awaited: NotRequired[list[int]]


class Holdup(TypedDict):
    kind: HoldupKind
    ranks: NotRequired[list[int]]
    places: NotRequired[list[Place]]
    others: NotRequired[int]
    is_computing: NotRequired[bool]


class Stacks(TypedDict):
    stacks: NotRequired[list[Stack]]
    unanswered: NotRequired[list[Unanswered]]
    left_out: NotRequired[int]
    standings: NotRequired[list[Standing]]
    holdup: NotRequired[Holdup | None]


class SuspectedGpu(TypedDict):
    node: str
    uuid: str
    index: int


class Raised(TypedDict):
    at: float
    traceback: str
    error: NotRequired[str]
    exit_code: NotRequired[int | None]


Proof = Literal["counter", "innocent", "log", "unknown", "unsure"]


MemorySample = list[Any]


MemoryUser = list[Any]


class Kill(TypedDict):
    proof: Proof
    is_of_worker: NotRequired[bool]
    limit_mib: NotRequired[int]
    is_cgroup: NotRequired[bool]
    victim_mib: NotRequired[int]
    shared_mib: NotRequired[int]
    curve: NotRequired[list[MemorySample]]
    users: NotRequired[list[MemoryUser]]


class Disk(TypedDict):
    mount: str
    size_bytes: int
    free_bytes: int
    inodes: NotRequired[int]
    free_inodes: NotRequired[int]
    path: NotRequired[str]


class EndEvidence(TypedDict):
    raised: NotRequired[Raised | None]
    kill: NotRequired[Kill | None]
    disk: NotRequired[Disk | None]
    crash: NotRequired[str]
    last_words: NotRequired[list[str]]
    is_at_exit: NotRequired[bool]


NotFinite = list[Any]


class NotFiniteClues(TypedDict):
    finding: NotFinite
    ranks: NotRequired[list[int]]
    finite_ranks: NotRequired[int]
    silent_ranks: NotRequired[int]
    is_origin: NotRequired[bool]
    is_from_metrics: NotRequired[bool]


Pace = list[Any]


class SlowClues(TypedDict):
    ranks: list[int]
    pace: Pace
    usual: Pace


Why = Literal["at_start", "bypass", "no_sync", "not_summed", "optimizer_state", "optimizer_step", "own_change", "rates", "rounding"]


class Apart(TypedDict):
    why: Why
    ranks: list[int]
    odd: NotRequired[list[int]]
    step: int
    equal_step: NotRequired[int | None]
    last_step: NotRequired[int]
    has_replicas: NotRequired[bool]
    values: NotRequired[list[list[Any]]]
    parameter: NotRequired[str]
    parameters: NotRequired[list[Any] | None]
    line: NotRequired[str]


class SameBatches(TypedDict):
    ranks: list[int]
    size: int
    step: int
    last_step: int
    line: NotRequired[str]


SameOrder = list[Any]


Skips = list[Any]


class Spare(TypedDict):
    ranks: list[int]
    node: str
    platform: str
    former_node: str
    former_platform: str


Sign = Literal["either", "gradients", "loss", "replica"]


Origin = list[Any]


StepBatch = list[Any]


class Spoiling(TypedDict):
    is_finite: bool
    good_step: int
    step: int
    sign: NotRequired[Sign | None]
    sign_step: NotRequired[int]
    origins: NotRequired[list[Origin]]
    origin_count: NotRequired[int]
    parameter: NotRequired[str]
    batches: NotRequired[list[StepBatch]]


class Repeat(TypedDict):
    first: Spoiling
    is_over: NotRequired[bool]
    again: NotRequired[Spoiling | None]
    is_exact: NotRequired[bool]
    is_kept: NotRequired[bool]
    gpu_finding: NotRequired[str]


class ScriptFinding(TypedDict):
    apart: NotRequired[Apart | None]
    same_batches: NotRequired[SameBatches | None]
    same_order: NotRequired[SameOrder | None]
    skips: NotRequired[Skips | None]
    spare: NotRequired[Spare | None]
    repeat: NotRequired[Repeat | None]


class Clues(TypedDict):
    echoes: NotRequired[list[int]]
    others: NotRequired[list[int]]
    is_echo: NotRequired[bool]
    of_device: NotRequired[bool]
    of_network: NotRequired[bool]
    alike: NotRequired[list[int]]
    ending: NotRequired[EndEvidence | None]
    not_finite: NotRequired[NotFiniteClues | None]
    slow: NotRequired[SlowClues | None]
    finding: NotRequired[ScriptFinding | None]


CauseCode = Literal["device", "grows", "host_leaves", "host_lost", "host_silent", "in_place_failed", "killed", "left_early", "loader_killed", "network", "no_save_yet", "not_adopted", "not_waiting", "other", "own_error", "own_error_again", "setup_repeated", "spoiled", "standstill", "state_refused", "state_unusable", "store_outdated", "suspended", "timeout", "unresponsive", "warm_failed"]


class Moment(TypedDict):
    stalled_at: NotRequired[float | None]
    still_s: NotRequired[float | None]
    has_stepped: NotRequired[bool]
    has_old_state: NotRequired[bool]
    follows_save: NotRequired[bool]
    is_at_end: NotRequired[bool]


Refusal = Literal["hopeless", "mismatch", "no_progress", "own_error", "repeated", "script_ended", "used_up"]


class Cause(TypedDict):
    kind: FailureKind
    rank: NotRequired[int | None]
    node: NotRequired[str | None]
    pid: NotRequired[int | None]
    exit_code: NotRequired[int | None]
    signal: NotRequired[str | None]
    error: NotRequired[str | None]
    step: NotRequired[int | None]
    traceback: NotRequired[str | None]
    last_lines: NotRequired[list[str]]
    stacks: NotRequired[Stacks | None]
    gpus: NotRequired[list[SuspectedGpu]]
    gpu_finding: NotRequired[str]
    clues: NotRequired[Clues | None]
    code: NotRequired[CauseCode | None]
    moment: NotRequired[Moment | None]
    refusal: NotRequired[Refusal | None]
    exchanged: NotRequired[str]


Remedy = Literal["move", "none", "restart", "roll_back", "stop"]


VerdictKind = Literal["crash", "data", "device", "disk_full", "exception", "exit", "hang", "host_lost", "killed", "network", "not_finite", "other", "out_of_memory", "planned", "replicas", "rounding", "slow_rank"]


class Verdict(TypedDict):
    kind: VerdictKind
    ranks: NotRequired[list[int]]
    hosts: NotRequired[list[str]]
    summary: str
    evidence: NotRequired[list[str]]
    advice: NotRequired[str]
    echoes: NotRequired[list[int]]


class IncidentView(TypedDict):
    number: int
    generation: int
    next_generation: int | None
    reason: str
    cause: Cause
    collateral: list[int]
    observed_at: str
    decided_at: str
    formed_at: str | None
    recovered_at: str | None
    first_step_at: str | None
    highest_step: int
    resume_step: int | None
    steps_lost: int | None
    source: str
    phases_ms: dict[str, float]
    remedy: NotRequired[Remedy | None]
    ends_generation: NotRequired[bool]
    verdict: NotRequired[Verdict | None]
    appended: NotRequired[list[str]]
    may_have_skipped: NotRequired[bool]


class IncidentList(TypedDict):
    job_id: str
    incidents: list[IncidentView]


class InputView(TypedDict):
    offset: int
    closed: bool


class JobFile(TypedDict):
    path: str
    type: Literal["directory", "file", "link"]
    size_bytes: int
    modified_at: str | None
    executable: bool
    blake3: str | None
    link: str | None
    contains: NotRequired[int]


class JobFileList(TypedDict):
    job_id: str
    files: list[JobFile]
    total_files: int
    size_bytes: int
    next_cursor: str | None
    set_aside: NotRequired[list[JobFile]]


class JobView(TypedDict):
    job_id: str
    run_id: str
    name: str
    project: str
    submitted_by: str
    tags: dict[str, str]
    notes: str
    group: str
    world_size: int
    status: JobStatus
    outcome: str | None
    reason: str
    generation: int
    restarts: int
    step: int
    total_steps: int | None
    epoch: int
    eta_s: float | None
    created_at: str
    changed_at: str
    started_at: str | None
    finished_at: str | None
    stop_requested: bool
    pause_requested: bool
    workers: list[WorkerView]
    spares: NotRequired[list[SpareFact]]
    current_generation: GenerationView | None
    checkpoints: CheckpointSummary
    incidents: int
    anomalies: NotRequired[dict[str, int]]
    metrics: dict[str, float | None]
    not_finite: NotRequired[dict[str, str]]
    not_finite_step: NotRequired[int | None]
    skipped_steps: NotRequired[list[list[int]]]
    audits_all: NotRequired[bool]
    protection: NotRequired[Protection | None]
    checked: NotRequired[Checked | None]
    result: ResultView | None
    trackers: NotRequired[dict[str, TrackerView]]
    trace_id: NotRequired[str | None]
    layout: NotRequired[LayoutView | None]
    datasets: NotRequired[list[PinView]]
    has_files: NotRequired[bool]
    unstored: NotRequired[list[UnstoredView]]
    arithmetic: NotRequired[int | None]
    spec: dict[str, Any]


class JobList(TypedDict):
    jobs: list[JobView]
    next_cursor: str | None


class JobSummary(TypedDict):
    job_id: str
    run_id: str
    name: str
    project: str
    status: JobStatus
    outcome: str | None
    reason: str
    world_size: int
    step: int
    total_steps: int | None
    progress: float | None
    steps_per_s: float | None
    eta_s: float | None
    elapsed_s: float | None
    loss: float | None
    not_finite: dict[str, str]
    restarts: int
    created_at: str


class JobSummaryList(TypedDict):
    summaries: list[JobSummary]
    next_cursor: str | None


class LeaderView(TypedDict):
    leader: str | None
    term: int
    url: str | None
    self: str
    is_self: bool
    commit_index: int
    applied_index: int


class LeftoverView(TypedDict):
    job_id: str
    name: str
    project: str
    store: str
    size_bytes: int
    forgotten_at: str
    deleting: bool
    evicted: NotRequired[bool]


class DroppedView(TypedDict):
    project: str
    jobs: int
    size_bytes: int
    last_at: str


class LeftoverList(TypedDict):
    leftovers: list[LeftoverView]
    dropped: NotRequired[list[DroppedView]]


class LogPageLine(TypedDict):
    generation: int
    rank: int
    at: str
    line: str
    id: str


class LogPageView(TypedDict):
    job_id: str
    lines: list[LogPageLine]
    before: str
    after: str
    more: bool
    kept_lines: int
    dropped_lines: int
    complete: bool


class LogLineView(TypedDict):
    generation: int
    rank: int
    at: str
    line: str


class LogsView(TypedDict):
    job_id: str
    lines: list[LogLineView]


class LooseView(TypedDict):
    loose_id: str
    node: str
    path: str
    file_count: int
    status: Literal["deleting", "lost", "only-copy", "replicated", "unreachable"]
    problem: str
    found_at: str


class MetricsView(TypedDict):
    job_id: str
    names: list[str]
    names_complete: bool
    ranks: NotRequired[list[int] | None]
    latest: dict[str, float | None]
    not_finite: NotRequired[dict[str, str]]
    series: list[SeriesView]


class SetAsideView(TypedDict):
    reason: str
    projects: list[str]
    jobs: list[str]


class MarkView(TypedDict):
    kind: FailureKind
    job_id: str
    project: str
    gpu: str | None
    at: str
    expires_at: str


class NodeView(TypedDict):
    name: str
    status: NodeStatus
    reason: str
    http: str
    incarnation: int
    slots: int
    slots_used: int
    role: str
    leader: bool
    self: bool
    connected: bool
    heartbeat_age_s: float | None
    ready: bool
    unfit: NotRequired[str]
    unfit_for_adapters: NotRequired[str]
    torch_warning: NotRequired[str]
    drained: NotRequired[bool]
    set_aside: NotRequired[SetAsideView | None]
    marks: NotRequired[list[MarkView]]
    labels: NotRequired[dict[str, str]]
    gpus: NotRequired[int | None]
    packages: NotRequired[dict[str, bool]]
    secrets: NotRequired[dict[str, list[str]] | None]
    only_copies: NotRequired[int]
    handing_over: NotRequired[bool]
    draining: bool
    notice_s: NotRequired[float | None]
    applied_index: int | None
    memory_bytes: int | None
    memory_limit_bytes: int | None
    cpu_percent: float | None
    cpus: float | None
    ranks_at: str | None
    apart_from: list[str]
    disk_bytes: NotRequired[int | None]
    disk_free_bytes: NotRequired[int | None]
    version: NotRequired[str | None]
    registered_at: str
    changed_at: str


class DiskFact(TypedDict):
    use: str
    size_bytes: NotRequired[int]
    free_bytes: NotRequired[int]
    inodes: NotRequired[int]
    free_inodes: NotRequired[int]
    trouble: NotRequired[str]


class ClusterWorker(TypedDict):
    job_id: str
    job_name: str | None
    run_id: str
    generation: int
    current: bool
    rank: int
    worker: int
    node: str
    pid: int | None
    worker_pid: int | None
    phase: str
    step: int
    epoch: int
    started_at: str | None
    timing: StepTiming | None
    spare: NotRequired[SpareFact | None]
    standby: NotRequired[Standby | None]


class NodeIncident(TypedDict):
    job_id: str
    job_name: str
    project: str
    number: int
    kind: FailureKind
    rank: int | None
    reason: str
    observed_at: str
    steps_lost: int | None


class CertificateView(TypedDict):
    use: str
    title: str
    expires_at: str
    ends_soon: bool


class NodeDetail(TypedDict):
    node: NodeView
    disks: list[DiskFact]
    gpus: list[GpuView]
    driver: GpuNodeView | None
    workers: list[ClusterWorker]
    incidents: list[NodeIncident]
    incident_count: int
    certificates: list[CertificateView] | None
    findings: list[Finding] | None


class GpuHistory(TypedDict):
    uuid: str
    index: int
    utilization_percent: list[float | None]
    memory_used_bytes: list[int | None]


class NodeHistory(TypedDict):
    node: str
    recorded_by: str
    recorded_since: str
    interval_s: float
    at: list[float]
    cpu_percent: list[float | None]
    memory_percent: list[float | None]
    disk_percent: list[float | None]
    slots_used: list[float | None]
    gpus: NotRequired[list[GpuHistory]]


class NodeList(TypedDict):
    nodes: list[NodeView]


class OutputView(TypedDict):
    stdout: str
    stderr: str
    exit_code: int | None


class PoolSettings(TypedDict):
    min_hosts: NotRequired[int]
    max_hosts: NotRequired[int]
    slots: NotRequired[int]
    gpus: NotRequired[int]
    gpu_model: NotRequired[str]
    labels: NotRequired[dict[str, str]]
    priority: NotRequired[int]
    grow_after_s: NotRequired[float]
    idle_after_s: NotRequired[float]
    join_timeout_s: NotRequired[float]


HostStatus = Literal["DRAINING", "REQUESTED", "RUNNING", "STARTING", "TERMINATED", "TERMINATING"]


class PoolHostView(TypedDict):
    name: str
    status: HostStatus
    reason: str
    changed_at: str
    provider_id: str
    only_copy: str


class PoolProblem(TypedDict):
    kind: str
    severity: Literal["error", "note", "warning"]
    host: str | None
    problem: str
    advice: str


class PoolView(TypedDict):
    name: str
    settings: PoolSettings
    hosts: list[PoolHostView]
    removing: bool
    backing_off: bool
    failures: int
    failure: str
    trouble: str
    strays: list[str]
    problems: list[PoolProblem]


class PoolList(TypedDict):
    pools: list[PoolView]


class PreviewField(TypedDict):
    name: str
    type: str


class PreviewValue(TypedDict):
    kind: Literal["array", "bytes", "image", "json", "text"]
    text: str
    truncated: NotRequired[bool]
    thumbnail: NotRequired[str | None]


class PreviewSample(TypedDict):
    id: int
    file: str
    number: int
    size_bytes: int
    values: dict[str, PreviewValue]


class Preview(TypedDict):
    dataset: str
    fields: list[PreviewField]
    samples: list[PreviewSample]
    truncated: bool


class Quota(TypedDict):
    slots: NotRequired[int | None]
    gpus: NotRequired[int | None]
    running_jobs: NotRequired[int | None]
    stored_bytes: NotRequired[int | None]


class PreemptionPolicy(TypedDict):
    by_priority: NotRequired[bool]
    over_share: NotRequired[bool]
    may_opt_out: NotRequired[bool]
    min_run_s: NotRequired[int]


class UsageView(TypedDict):
    slots: int
    gpus: int
    running_jobs: int
    stored_bytes: int
    leftover_bytes: int
    queued_jobs: int
    paused_jobs: int
    jobs: int


class ProjectView(TypedDict):
    name: str
    description: NotRequired[str]
    weight: NotRequired[int]
    quota: NotRequired[Quota]
    preemption: NotRequired[PreemptionPolicy]
    stores: NotRequired[list[str]]
    worker_memory_bytes: NotRequired[int | None]
    worker_cpus: NotRequired[float | None]
    uid: NotRequired[str]
    usage: UsageView


class ProjectList(TypedDict):
    projects: list[ProjectView]


class ProviderPage(TypedDict):
    url: str


class PurgeView(TypedDict):
    removed: list[str]
    count: int
    dry_run: bool


WaitKind = Literal["behind", "dependency", "far_behind", "held", "nodes", "quota", "slots", "starting", "storage", "too_large"]


class BlockerView(TypedDict):
    job_id: str
    name: str
    project: str
    status: JobStatus
    slots: int


class QueueWaitView(TypedDict):
    kind: WaitKind
    reason: str
    blocked_by: list[BlockerView]
    blocked_by_more: int
    blocked_by_others: bool


class QueuedJobView(TypedDict):
    job_id: str
    name: str
    project: str
    status: JobStatus
    priority: int
    position: int | None
    project_position: int | None
    workers: int
    min_workers: int
    gpus: bool
    created_at: str
    wait: QueueWaitView
    blocks: int


class ShareView(TypedDict):
    project: str
    weight: float
    slots: int
    fair_slots: float
    quota_slots: int | None
    gpus: int
    fair_gpus: float | None
    running_jobs: int
    waiting_jobs: int


class QueueView(TypedDict):
    jobs: list[QueuedJobView]
    total: int
    slots: int
    shares: list[ShareView]


class QueuedPing(TypedDict):
    delivery_id: str


class ReadyView(TypedDict):
    ready: bool
    node: str
    leader: str | None
    applied_index: int


class RegistrationView(TypedDict):
    project: str
    group: str
    rank: int
    session: str
    generation: int
    checkpoint_step: int | None


class InitialCheckpoint(TypedDict):
    job_id: str
    step: int
    weights_only: bool


class Extent(TypedDict):
    files: int
    chunks: int
    samples: int
    size_bytes: int
    largest_chunk_bytes: int


class DatasetVersion(TypedDict):
    project: str
    name: str
    version: int
    url: str
    format: str
    digest: str
    index: str
    extent: Extent
    skipped: NotRequired[int]
    shuffle: NotRequired[bool]
    shard_size: NotRequired[int | None]
    created_at: NotRequired[float]
    created_by: NotRequired[str]
    log_index: NotRequired[int]


class PinnedDataset(TypedDict):
    dataset: DatasetVersion
    lanes: Lanes
    weight: NotRequired[float]


class Platform(TypedDict):
    processor: str
    instructions: str
    gpu: NotRequired[str]
    torch: str
    threads: int
    rounding: str


class PlatformUse(TypedDict):
    platform: Platform
    first_step: int
    last_step: NotRequired[int | None]


class ReplayInputs(TypedDict):
    job_id: str
    run_id: str
    arithmetic: int
    initial: InitialCheckpoint | None
    datasets: list[PinnedDataset]
    opened: dict[str, DatasetVersion]
    lineage: list[list[DatasetVersion]]
    skips: list[list[Any]]
    platforms: list[PlatformUse]
    sources: dict[str, str]


class Slots(TypedDict):
    total: int
    used: int
    free: int


class NodeResources(TypedDict):
    name: str
    status: NodeStatus
    slots: Slots
    memory_bytes: int | None
    memory_limit_bytes: int | None
    cpu_percent: float | None
    cpus: float | None


class GpuCounts(TypedDict):
    total: NotRequired[int]
    used: NotRequired[int]
    out_of_use: NotRequired[int]


class ResourcesView(TypedDict):
    slots: Slots
    nodes: list[NodeResources]
    jobs: dict[str, int]
    workers: int
    gpus: NotRequired[GpuCounts]


class UnconfirmedRestoreView(TypedDict):
    at: str
    backup_at: str
    effects: list[str]


class RestoreState(TypedDict):
    unconfirmed: UnconfirmedRestoreView | None


class RevokedToken(TypedDict):
    token_id: str
    name: str
    roles: dict[str, Role]
    status: TokenStatus
    created_at: str
    created_by: str
    expires_at: str | None
    last_used_at: str | None
    revoked_at: str | None
    unconfirmed_nodes: list[str]


class Artifact(TypedDict):
    type: Literal["checkpoint", "file"]
    name: str
    size_bytes: int
    step: int | None
    url: str


class RunDetail(TypedDict):
    run_id: str
    job_id: str
    name: str
    project: str
    submitted_by: str
    status: JobStatus
    outcome: str | None
    created_at: str
    started_at: str | None
    finished_at: str | None
    duration_s: float | None
    step: int
    restarts: int
    tags: dict[str, str]
    notes: str
    group: str
    params: dict[str, bool | int | float | str]
    metrics: dict[str, float | None]
    not_finite: dict[str, str]
    loss_metric: str | None
    reason: str
    total_steps: int | None
    progress: float | None
    eta_s: float | None
    world_size: int
    ranks: int
    data_waiting_s: float
    stop_requested: bool
    pause_requested: bool
    spec: dict[str, Any]
    artifacts: list[Artifact]
    artifacts_total: int
    artifacts_problem: str | None
    links: dict[str, str]


class Aggregate(TypedDict):
    runs: int
    not_finite: int
    min: float | None
    mean: float | None
    max: float | None
    stdev: float | None


class RunGroup(TypedDict):
    value: bool | int | float | str | None
    filter: str
    runs: int
    statuses: dict[str, int]
    aggregates: list[Aggregate | None]


class RunGroupList(TypedDict):
    groups: list[RunGroup]
    total: int
    runs: int


class RunList(TypedDict):
    runs: list[RunView]
    total: int
    next_cursor: str | None


class SaveRequestView(TypedDict):
    job_id: str
    save_request: int
    saved_request: int
    step: int
    status: JobStatus


class SavedRunsView(TypedDict):
    project: str
    name: str
    query: str
    owner: str
    saved_at: str


class SavedViewList(TypedDict):
    views: list[SavedRunsView]


class SessionView(TypedDict):
    accounts: bool
    caller: CallerView | None
    launcher_host: NotRequired[str]


class OidcView(TypedDict):
    issuer: str
    client_id: str | None
    audience: str
    scopes: str
    roles_claim: str
    public_client_secret: str | None


class SignInView(TypedDict):
    accounts: bool
    oidc: OidcView | None


class StacksView(TypedDict):
    job_id: str
    generation: int
    taken_at: str
    nodes: list[str]
    stacks: list[Stack]
    unanswered: list[Unanswered]
    left_out: int
    standings: NotRequired[list[Standing]]
    if_stalled: NotRequired[Verdict | None]
    is_computing: NotRequired[bool]
    position: NotRequired[str]


class StoredItem(TypedDict):
    owner: str | None
    project: str | None
    kind: Literal["checkpoints", "code", "dataset", "files", "leftovers", "outside", "uncommitted", "unlisted"]
    size_bytes: int
    counted_bytes: int
    store: str
    loose: LooseView | None


class StorageList(TypedDict):
    items: list[StoredItem]
    total_items: int
    size_bytes: int
    counted_bytes: int


class MetricMessage(TypedDict):
    type: Literal["metric"]
    step: int
    epoch: int
    generation: int
    rank: int
    at: str
    cursor: str
    not_finite: NotRequired[dict[str, str]]


class StateMessage(TypedDict):
    type: Literal["state"]
    status: str
    outcome: NotRequired[str | None]
    reason: str
    generation: int
    index: int
    at: str
    cursor: str


class CheckpointMessage(TypedDict):
    type: Literal["checkpoint"]
    event: str
    step: int
    reason: str
    index: int
    at: str
    cursor: str


class LogMessage(TypedDict):
    type: Literal["log"]
    rank: int
    generation: int
    line: str
    at: str
    cursor: str


class ResourceMessage(TypedDict):
    type: Literal["resource"]
    workers: list[WorkerView]
    slots_total: int
    slots_free: int
    nodes: dict[str, str]
    step: int
    total_steps: int | None
    epoch: int
    eta_s: float | None
    reason: NotRequired[str]
    protection: NotRequired[Protection | None]


class EndMessage(TypedDict):
    type: Literal["end"]
    status: str
    outcome: NotRequired[str | None]
    reason: str
    cursor: str


StreamMessage = MetricMessage | StateMessage | CheckpointMessage | LogMessage | ResourceMessage | EndMessage


class LossView(TypedDict):
    kind: FailureKind
    failures: int
    seconds: float
    steps: float


TimePart = Literal["paused", "queued", "recovering", "starting", "training", "waiting"]


class PeriodView(TypedDict):
    part: TimePart
    began_at: str
    ended_at: str | None
    generation: int | None
    reason: str
    inferred: bool


class RanksView(TypedDict):
    first_rank: int
    last_rank: int
    node: str


class PastGenerationView(TypedDict):
    number: int
    began_at: str
    ended_at: str | None
    ended_because: str
    world_size: int
    placed: list[RanksView]


class FailureView(TypedDict):
    number: int
    kind: FailureKind
    reason: str
    rank: int | None
    node: str | None
    observed_at: str
    decided_at: str
    lost_s: float | None


class CommitView(TypedDict):
    step: int
    committed_at: str
    kept: bool


class TimelineView(TypedDict):
    job_id: str
    as_of: str
    goodput: float | None
    seconds: dict[str, float]
    losses: list[LossView]
    periods: list[PeriodView]
    dropped_periods: int
    generations: list[PastGenerationView]
    failures: list[FailureView]
    checkpoints: list[CommitView]


class TokenView(TypedDict):
    token_id: str
    name: str
    roles: dict[str, Role]
    status: TokenStatus
    created_at: str
    created_by: str
    expires_at: str | None
    last_used_at: str | None
    revoked_at: str | None


class TokenList(TypedDict):
    tokens: list[TokenView]


class Upload(TypedDict):
    name: str
    files: int
    size_bytes: int
    missing: list[str]


class DailyUsage(TypedDict):
    project: str
    slot_seconds: list[int]
    gpu_seconds: list[int]


class UsageHistory(TypedDict):
    days: list[str]
    projects: list[DailyUsage]


class FileView(TypedDict):
    path: str
    size_bytes: int
    problem: str


class VerificationView(TypedDict):
    job_id: str
    step: int
    ok: bool
    files: list[FileView]


class VoterView(TypedDict):
    name: str
    leads: bool
    trouble: str


class VoterList(TypedDict):
    voters: list[VoterView]
    majority: int
    may_fail: int


class WaitView(TypedDict):
    done: bool
    missing: NotRequired[list[int]]
    value: NotRequired[Any]


Occasion = Literal["job.anomaly", "job.cancelled", "job.completed", "job.failed", "job.recovered"]


class WebhookView(TypedDict):
    webhook_id: str
    project: str
    job_id: str | None
    url: str
    events: list[Occasion]


class WebhookList(TypedDict):
    webhooks: list[WebhookView]


class WebhookSecret(TypedDict):
    project: str
    secret: str


class WorkerGroupRow(TypedDict):
    project: str
    name: str
    world_size: int
    alive: int
    generation: int
    checkpoint_step: int | None
    changed_at: str


class WorkerGroupList(TypedDict):
    groups: list[WorkerGroupRow]


WorkerStatus = Literal["ALIVE", "DEAD", "LEFT"]


class ExternalWorkerView(TypedDict):
    rank: int
    worker_id: str
    status: WorkerStatus
    member: bool
    ip: str
    port: int
    registered_by: str


class RankFileView(TypedDict):
    rank: int
    path: str
    sha256: str
    size_bytes: int


class GroupCheckpointView(TypedDict):
    step: int
    world_size: int
    files: list[RankFileView]


class WorkerGroupView(TypedDict):
    project: str
    name: str
    world_size: int
    alive: int
    generation: int
    checkpoint_step: int | None
    changed_at: str
    reason: str
    rounds: int
    waiting_at: str | None
    missing: list[int]
    workers: list[ExternalWorkerView]
    checkpoint: GroupCheckpointView | None
    previous_checkpoint: GroupCheckpointView | None


class WorkerList(TypedDict):
    workers: list[ClusterWorker]
