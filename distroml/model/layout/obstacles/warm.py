"""The obstacles to a rehearsal, and to a survivor that stays in its process."""

from distroml.model.layout.obstacles.entries import Entry


class NotWarm:
    """No process is warm.

    A failure costs the same steps, but new processes must run the script's setup first.
    """

    LAST_ONE_FAILED = Entry("the last one could not take over: {cause}")
    LARGE_RECORDING = Entry("its setup exchanges more than {mib} MiB, besides its weights")
    RECORDING_NOT_WRITTEN = Entry("its recording cannot be written ({error})")
    TRACKER = Entry(
        "the script uses {tracker}, which would get false steps",
        "for faster recoveries, use only the functions at the top of its package, or log to files",
        when="The script reaches a tracker through a class or a submodule, whose calls cannot be postponed.",
    )
    TRACKER_VALUE = Entry(
        "the script needs {value}, which only its tracker knows",
        "pass a run's id and name in, and start the run before the loop",
    )
    TRACKER_ORDER = Entry(
        "the start of its tracker cannot be postponed with {option}", "log to the tracker directly"
    )
    TRACKER_CALL = Entry("its tracker's {call} has failed at the takeover: {error}")
    HUB = Entry(
        "the script contacts the Hugging Face hub",
        "upload nothing in the setup, and stream no data from the hub",
    )
    NOT_IN_CACHE = Entry(
        "this host's cache of the Hugging Face hub does not give it its rank's {file}",
        "share HF_HOME between the hosts, or load the model once on this one",
    )
    CONTACT = Entry("the script {action}", when="The script contacts a service or opens a server.")
    ACCELERATOR = Entry(
        "the script uses an accelerator, and this host has none to spare",
        "a spare host can rehearse",
    )
    TRACKER_RUNS = Entry(
        "the script uses {tracker}, which would get a false step",
        "for faster recoveries, log to TensorBoard or to files",
    )
    TALKING_THREAD = Entry(
        "the script's thread '{thread}' talks to {address}, and could send it a false step"
    )
    FED_PROCESS = Entry(
        "the script feeds a process of its own ({process}), which could write or send a false step"
    )
    OPEN_DATABASE = Entry(
        "the script keeps the database {path} open for writing", "close it between its uses"
    )
    MAPPED_FILE = Entry(
        "the script has mapped {path} for writing", "if it only reads, open it with mode 'r'"
    )
    OPEN_OUTPUT = Entry("the writes to {path} cannot be held back")
    SYSTEM_SETTING = Entry("the script changes the system's setting {path}")
    DEVICE_OR_PIPE = Entry("the script writes to {path}, which is a device or a pipe")
    LARGE_FILE = Entry(
        "the script opens the large file {path} for changes",
        "if it only reads, open it with mode 'r'",
    )
    LARGE_FOLDER = Entry("the script renames {path}, which has very many files")
    REMOTE_FILE = Entry("the script writes to {url}, which is not a local file")
    STEPS_WRITE_MUCH = Entry("the script's steps write more than {mib} MiB besides their saves")
    SETUP_WRITES_MUCH = Entry(
        "the script's setup writes more than {mib} MiB",
        "let it skip the files that are already there",
    )
    NO_GUARD = Entry(
        "nothing could keep it from changing the run's files, since {cause}",
        "allow ptrace in the container's seccomp profile, and set Yama's ptrace_scope to 0 or 1",
    )
    KEPT_LOCK = Entry("the script keeps a lock on {path} while it trains")
    BUSY_THREAD = Entry("a thread has worked on a discarded step for more than {seconds} s")
    SANDBOX_FAILED = Entry("the sandbox for its files could not be {verb}: {error}")
    DRY_STEP_FAILED = Entry(
        "its training_step fails without its callbacks and the other ranks ({error})",
        when="Under Trainer, the step needs something that a callback sets up.",
    )
    NO_ROOM = Entry("it needs {needed} of memory, and its host can spare {room}")
    GPU_SHORT = Entry(
        "it ran short of GPU memory beside the processes that are warm for other hosts, and may have chosen other kernels"
    )
    KEPT_SLOT = Entry(
        "the script holds a former tensor of its optimizer, whose memory its process gave back while it waited"
    )
    HOST_SHORT = Entry("its host ran short of memory, so it gave back {size}")
    GREW = Entry("it grew to {size}, although its rank has needed only {peak}")
    NOT_PACED = Entry("it cannot be kept from slowing the ranks ({error})")
    MEMORY_REVOKED = Entry("a snapshot needed its memory")
    ENDLESS_SETUP = Entry("its setup and first steps did not end within {time}")
    LOCK_WHILE_PAUSED = Entry(
        "it would slow the ranks, and cannot be paused while it has locked {path}"
    )
    NO_FREE_GPU = Entry("it would need a free GPU", "a spare host can rehearse")
    NOT_STARTED = Entry("the process could not be started: {error}")
    KILLED = Entry("it was killed {count} times, last by signal {signal}")
    SCRIPT_ENDED = Entry("the script ended in its rehearsal: {error}")
    RECORDING_NOT_READ = Entry("its recording cannot be read ({error})")
    NATIVE_WRITE = Entry(
        "the script {action} in native code or another program, which cannot be held back",
        "write it through open or torch.save, or before the launch",
    )
    NATIVE_MAP = Entry(
        "the script {action}",
        "if it only reads, open it with mode 'r'",
        when="The script maps a file for writing.",
    )
    NATIVE_LOCK = Entry(
        "the script {action}, which could block the running ranks",
        "open what it only reads without a lock, as LMDB does with lock=False",
        when="The script locks a file.",
    )
    NATIVE_EFFECT = Entry(
        "the script {action}",
        when="Native code or another program contacts a service, sends a signal or has another effect.",
    )
    ROLLS_BACK = Entry(
        "{cause}, so all of its ranks restart after a failure",
        when="A sharded framework cannot go back in its process, as with DeepSpeed, FSDP1 or a pipeline.",
    )
    CHECKPOINT_PROCESS = Entry(
        "it leaves its checkpoints to processes of their own, whose group no recovery connects again",
        "let async_save use a thread",
    )
    EARLY_GROUP = Entry(
        "it makes its process group before its framework says that the model is sharded",
        "leave init_process_group to the framework, or create the TrainingArguments first",
    )
    UNKNOWN_CLASS = Entry(
        "it uses {name}, which may keep something of a discarded step",
        when="A sharded framework has a callback, logger, profiler or class of weights that DistroML does not know.",
    )
    ONE_WAY_LOOP = Entry("{loop} cannot go back to an earlier item")
    ABORTS_GROUP = Entry("it aborts a process group")
    SETUP_DIFFERS = Entry(
        "its setup now calls {function} of torch.distributed, which it did not at the start, perhaps to load a save"
    )
    NEEDS_OTHER_RANKS = Entry(
        "it uses {function}, which needs the other ranks",
        when="The script uses `split_group`, or coalesced or batched NCCL calls.",
    )
    FORKED = Entry("it is not a rank")
    MANY_COLLECTIVES = Entry("its setup makes more than {count} collectives")
    MANY_RESULTS = Entry("its setup exchanges more than {mib} MiB of small results")
    SETUP_UNCHECKED = Entry(
        "its setup cannot be checked for values that come from another rank and are too large to record, such as "
        "initial weights",
        "give all ranks the same seed while they build the model",
    )
    KEPT_STAND_IN = Entry(
        "its setup keeps a tensor that derives from values that come from another rank and are too large to record, "
        "such as initial weights",
        "give all ranks the same seed while they build the model",
    )
    NUMBER_FROM_STAND_IN = Entry(
        "its setup computes a number from values that come from another rank and are too large to record, such as "
        "initial weights",
        "give all ranks the same seed while they build the model",
    )
    TORCH_LACKS_NAMES = Entry(
        "{error}", when="The installed torch lacks a private name that DistroML needs."
    )
    OTHER_BACKEND = Entry("its backend {backend} cannot be replaced while the script runs")
    BLOCKING_NCCL = Entry(
        "NCCL cannot abort blocking communicators, and its own are such since {cause}",
        when="The script or a variable asks for blocking communicators, or NCCL's version is 2.26.",
    )
    STATEFUL_COMM_HOOK = Entry(
        "its DDP has a hook with a state, which a discarded step would change"
    )
    BUILTIN_COMM_HOOK = Entry(
        "its DDP has a built-in hook, which accepts only the results of torch's own groups"
    )
    TRAINS_BEFORE_LOOP = Entry("it has trained before its first marked loop")
    FRAMEWORK_BEFORE_LOOP = Entry("a framework has trained before its first marked loop")
    OTHER_VERSION = Entry("its rank runs another version of DistroML")
    LEFT_EARLY = Entry("it has left a marked loop before its training", "leave that loop unmarked")
    LEFT_IN_DRY_STEP = Entry("it has left its loop in a step whose results were stand-ins")
    LATER_LOOP = Entry("it has begun a second loop of training")
    LOOP_ENDED = Entry("it has left its loop")
    UNSEEN_GROUP = Entry(
        "it has a process group that DistroML did not see being made",
        "import the module with the loop before init_process_group",
    )
    CHANGING_GROUPS = Entry("it makes or destroys process groups during its training")
    OTHER_GROUPS = Entry("it makes other process groups than at the start")
    MANY_RECOVERIES = Entry("it has outlived {count} failures")
    NO_LONGER_STAYS = Entry("it could not stay any more")
    ABORT_HANGS = Entry("the abort of its process groups has not ended within {seconds} s")
    BACKGROUND_SAVE = Entry("a save was being written in the background")
    SIMILAR_MODELS = Entry("it could mix up the buckets of two DDP models without making a step")
    CUDA_GRAPH = Entry(
        "a CUDA graph holds its collectives, and would use their communicators after an abort"
    )
    SNAPSHOTS_ENDED = Entry("the ranks cannot take snapshots any more")
    NO_WHOLE_SNAPSHOT = Entry("no snapshot in memory is whole, and among the steps of this loop")
    SAVE_MAY_BE_BETTER = Entry(
        "the script's own save may be better than the snapshot of step {step}"
    )
    SCRIPT_EDITED = Entry("the script has been edited, so its processes run different versions")
    PLACE_NOT_REACHED = Entry("the script has not come to the place of its snapshot: {problem}")
    LOOP_GIVEN_UP = Entry("the script has not come to the place of its snapshot")
    NOT_LOADED = Entry("rank {rank} cannot load the snapshot into its running process ({problem})")
    STEP_DIFFERS = Entry("the repeated step differs from the lost one: {difference}")
    COLLECTIVES_DIFFER = Entry(
        "the ranks make different collectives in their first step: {difference}"
    )
    NOT_DISCARDED = Entry(
        "{problem} in the step that it discards",
        when="A survivor fails or takes too long in that step.",
    )
    SAME_ERROR = Entry("the script has failed with the same error again")
    COLD_RANK = Entry("rank {rank} has no warm process")
    SNAPSHOT_MAY_BE_OLDER = Entry("the snapshot may be older than the script's own save")
    SAVE_IS_NEWER = Entry("the script's own save is newer than the snapshot")
    RANK_CANNOT_STAY = Entry("rank {rank} could not stay, and has no warm process")
    FIRST_STEP_FAILED = Entry("a process that had not restarted failed in its first step: {error}")
    EARLIER_FAILURE = Entry("an earlier recovery without a restart has failed ({cause})")
