"""The obstacles that keep a framework or a stored mark from supplying a script's state and step boundaries."""

from distroml.model.layout.obstacles.entries import Entry


class NotMarked:
    """The stored marks do not apply.

    The script runs as it is written, and a failure restarts all ranks from its own save.
    """

    UNREADABLE_FILE = Entry(
        "the file cannot be read ({problem})", "write it again with 'distroml drill --mark'"
    )
    CHANGED_CODE = Entry(
        "{code} of {source} has changed since the drill",
        "mark the new code with 'distroml drill --mark'",
    )
    CHANGED_ELSEWHERE = Entry(
        "the marked code is not the same on all hosts", "install the same release on each"
    )


class Unsupported:
    """The framework or its settings are not supported.

    The script trains on as it would without `--in-place`, and a failure restarts all ranks from its own save.
    """

    UNFIT_RELEASE = Entry(
        "{release} lacks {parts}",
        when="The framework's release lacks a function, parameter or variable that DistroML relies on.",
    )
    HOOK_FAILED = Entry("the support for {function} does not fit {release} ({error})")
    FRONT_NOT_LOADED = Entry("the support for {module} cannot be loaded ({error})")
    HOOKS_OFF = Entry("{variable} turns its hooks off")
    PYTHON_LACKS_DISTROML = Entry(
        "its Python lacks the node's distroml", "name that Python, 3.11 or later, with --python"
    )
    UNFIT_TORCH = Entry("recovery in place cannot be loaded beside its torch {version} ({error})")
    NO_SITECUSTOMIZE = Entry(
        "its command starts no Python that loads sitecustomize, as one with -I, -E or -S does not",
        "start Python without these options",
    )
    NO_FRAMEWORK = Entry(
        "it does not train with Trainer, Lightning or Accelerate on several ranks",
        "have a drill mark its loops, with 'distroml drill --mark'",
    )
    LOADER_TYPE = Entry("its loader is a {type}", "use a DataLoader")
    LOADER_OUT_OF_ORDER = Entry(
        "its loader gives batches in the order in which they are ready", "leave out in_order=False"
    )
    SECOND_TRAIN = Entry("only the script's first train() is covered, and a second one begins")
    AUTO_BATCH_SIZE = Entry("auto_find_batch_size is not covered")
    CACHED_REFERENCE = Entry(
        "precompute_ref_log_probs is not covered: its cache changes what the ranks exchange"
    )
    OWN_LOOP_METHOD = Entry("{trainer} replaces {method}, which is part of the Trainer's loop")
    HYPERPARAMETER_SEARCH = Entry("a search for hyperparameters is not covered")
    GENERATES_TEXT = Entry("TRL's {trainer} generates text while it trains, which is not covered")
    GENERATES_ELSEWHERE = Entry(
        "TRL's {trainer} generates text with {feature}, which is not covered",
        when="GRPO or RLOO uses vLLM, paged attention, tools, environments or a sharded model.",
    )
    NOT_IN_DDP = Entry(
        "its model is not wrapped in DDP, so EACH RANK TRAINS ALONE, as it would under torchrun. Transformers does "
        "that after an evaluate() or predict() before train()",
        "use eval_on_start=True instead",
    )
    LOADER_NOT_PREPARED = Entry(
        "its loader was not prepared",
        "have get_train_dataloader return self.accelerator.prepare(loader)",
    )
    UNKNOWN_OPTIMIZER = Entry(
        "its optimizer, {optimizer} of {package}, was not tried",
        when="The optimizer is not from torch, Transformers, DeepSpeed or your own code.",
    )
    FABRIC = Entry("it uses Lightning Fabric, whose loop is the script's own")
    SECOND_FIT = Entry("it calls fit() a second time")
    STRATEGY = Entry("its strategy is {strategy}", "use ddp, fsdp or deepspeed")
    SPAWNING_STRATEGY = Entry("its strategy starts processes by {method}", "use ddp")
    TIMED_VALIDATION = Entry("its val_check_interval is a time, so a step cannot be repeated")
    TUNER = Entry("its {callback} trains before the training")
    DATALOADER_ITER = Entry("its training_step fetches batches itself (dataloader_iter)")
    UNEVEN_LOADERS = Entry(
        "it combines loaders of different lengths ({mode})", "use the mode min_size"
    )
    TORCHFT = Entry("it recovers with torchft")
    MEGATRON = Entry("it uses Megatron-LM")
    SECOND_EPOCHS = Entry("it calls distroml.epochs a second time")
    NOT_ONE_ACCELERATOR = Entry(
        "distroml.epochs needs one Accelerator that has prepared a model, and found {count}"
    )
    OPTIMIZER_NOT_PREPARED = Entry("its optimizer was not given to accelerator.prepare")
    NO_EPOCHS = Entry("its loop on Accelerate lacks the line 'for epoch in distroml.epochs(n):'")
    EPOCHS_REUSED = Entry("it iterates distroml.epochs a second time")
    EPOCHS_NOT_PLAIN = Entry(
        "its loop over epochs is not a plain 'for epoch in distroml.epochs(n):'"
    )
    NO_PREPARED_LOADER = Entry("an epoch iterates no loader from accelerator.prepare")
    EVALUATES_FIRST = Entry(
        "the first loader that an epoch iterates does not train", "evaluate after training"
    )
    BATCHES_NOT_PLAIN = Entry(
        "its batches do not come from a plain 'for batch in loader:', with enumerate and tqdm at most"
    )
    COUNTING_WRAPPER = Entry(
        "its batches pass through {wrapper}, which would count from 0 in a new process"
    )
