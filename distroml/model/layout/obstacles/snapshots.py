"""The obstacles to taking a memory snapshot, and to resuming from one."""

from distroml.model.layout.obstacles.entries import Entry


class NoSnapshot:
    """The state cannot be copied.

    The script trains on without new snapshots, for as long as the cause lasts. A failure goes back to the last one, or
    to the script's own save.
    """

    OWN_LAUNCHER = Entry(
        "it starts its own ranks",
        "let DistroML start them, with {option}",
        when="The script uses `mp.spawn` or a torchrun of its own.",
    )
    NO_RANK = Entry("its environment has no RANK", "leave that variable as the launcher has set it")
    OLD_WORKER = Entry(
        "its worker keeps no snapshots for this version of torch or DistroML", "upgrade the nodes"
    )
    SECOND_LOOP = Entry(
        "it has begun a second loop of training",
        "use one loop for all steps, or instead of distroml.steps, wrap the loops over epochs and batches in "
        "distroml.epochs and distroml.batches",
    )
    LATE_RANK = Entry(
        "a rank has kept the others waiting for longer than the script's timeout",
        "if it does not hang, raise the timeout of the process groups",
    )
    NOT_COPIED = Entry("its state cannot be copied ({error})")
    NOT_FINITE = Entry(
        "its weights are no longer finite", "a restart goes back to the last ones that were"
    )
    NO_MEMORY = Entry(
        "its snapshots need {needed} GiB more on a node that has {room} GiB to spare",
        "free memory, or spread the job over more nodes",
    )
    CODE_CHANGED = Entry(
        "training has {change}, and a snapshot cannot hold code",
        "make that change before the loop, and switch its effect on and off with a variable",
        when="Training has added or removed a hook, replaced an optimizer's step, or changed a module's class.",
    )
    UNMARKED_ITERATOR = Entry(
        "it reads a DataLoader whose position a snapshot cannot hold",
        "wrap the iterator in distroml.batches where the script makes it",
    )
    UNNAMED_LOADER = Entry(
        "it reads a DataLoader whose position a snapshot cannot hold",
        "write 'for step, batch in distroml.steps(..., batches=loader)'",
    )
    OPAQUE_VARIABLE = Entry(
        "'{variable}' has changed during training, and {problem}",
        "keep such state in numbers, tensors, containers, your own objects, or an object with a state_dict that "
        "exists before training",
        when="The variable cannot be pickled, or is inside a library's object.",
    )
    LARGE_VARIABLE = Entry(
        "'{variable}' has changed during training, and {problem}",
        "keep it the same on all ranks, in tensors, or make it smaller",
        when="The variable is too large to be compared in each step.",
    )
    ITERATOR_VARIABLE = Entry(
        "'{variable}' has changed during training, and {problem}",
        "wrap the iterator in distroml.batches where the script makes it",
        when="The variable is a generator or another iterator.",
    )
    UNREADABLE_VARIABLES = Entry("its variables cannot be read ({error})")
    TOO_MANY_VARIABLES = Entry("it has too many variables to watch, such as those in '{variable}'")
    UNREADABLE_LOADER = Entry("its {loader} loader has variables that cannot be read ({error})")
    SHARED_GENERATOR = Entry(
        "its {loader} loader draws from a random generator that the training also uses, too often to keep all of its "
        "states",
        "give the dataset, sampler and collator a generator of their own, or load with num_workers > 0",
    )
    STATEFUL_WORKERS = Entry(
        "its {loader} loader changes '{variable}' in its workers, so a new process would have to load batches for "
        "more than {minutes} minutes",
        "let a batch depend only on its indices and on random generators, and have 'cache' in the name of a cache",
    )
    UNUSED_BATCHES = Entry(
        "its {loader} loader has persistent workers whose random batches are never used",
        "use fewer workers",
    )
    LONG_STREAM = Entry(
        "its {loader} loader is a stream that a new process would need more than {minutes} minutes to read again",
        "use TorchData's StatefulDataLoader, with a dataset whose state_dict includes any shuffle buffer",
    )
    NO_STATE = Entry("its state cannot be copied")
    SECOND_FRAMEWORK_LOOP = Entry(
        "it has a second training loop, to which a restart could not be steered"
    )
    NOT_SET_UP = Entry("its ranks cannot set up snapshots ({error})")
    NO_KEEPER = Entry("its worker keeps no snapshots")
    PART_NOT_COPIED = Entry("a part of it cannot be copied")
    ABSENT_RANK = Entry("a rank has not come within the script's timeout")
    UNMARKED_OUTER_LOOP = Entry(
        "it is past the first round of its loop at {place}",
        "wrap that loop's iterable in distroml.epochs",
    )
    SECOND_MARKED_LOOP = Entry(
        "it has begun a second loop of training at {place}", "put both into one distroml.epochs"
    )
    WRAPPED_BATCHES = Entry(
        "its loop at {place} passes through {wrapper}, which would begin again",
        "put {wrapper} inside of distroml.batches",
    )
    JOIN = Entry(
        "its ranks may make different numbers of steps, under Join",
        "give them equally many batches",
    )
    BATCH_WITHIN_STEP = Entry(
        "it takes a batch at {place} between a forward and a backward pass",
        "also wrap the loop itself, as in 'for _ in distroml.batches(itertools.count())'",
    )
    NO_OPTIMIZER_STEP = Entry(
        "it has made no optimizer step", "use distroml.steps, which counts by itself"
    )
    NEW_ITERATOR = Entry(
        "it makes a new iterator for its loop at {place} in a loop that is not marked",
        "write that loop as 'for _ in distroml.epochs(...)'",
    )
    WRAPPED_STEPS = Entry(
        "its steps pass through {wrapper}, which would begin again",
        "loop over distroml.steps itself, and pass a loader as batches=",
    )


class NotResumed:
    """A snapshot is not resumed.

    The ranks go back to an older state, or to the script's own save. If an edit may be the cause, or a state directory
    has nothing else, the run ends instead and leaves that state alone. A marked loop whose loader only yields other
    data says so, and trains on.
    """

    NOT_WHOLE = Entry("no snapshot in memory is whole for these ranks")
    OTHER_RANKS = Entry("the snapshot of step {step} is of {ranks} ranks, and {cause}")
    NOT_AMONG_STEPS = Entry("the snapshot of step {step} is not among the steps of this loop")
    NO_STEP_FROM_IT = Entry("an earlier start made no step from the snapshot of step {step}")
    SAME_ERROR_FROM_IT = Entry("the snapshot of step {step} has led to the same error again")
    BEYOND_LAST_STEP = Entry("the snapshot of step {step} is beyond the last step of this loop")
    ANOTHER_LOOP = Entry("the snapshot of step {step} is from another loop")
    NOT_AMONG_ITEMS = Entry(
        "the snapshot of step {step} is not among the items of the loop at {place}"
    )
    OUTDATED = Entry("the snapshot of step {step} is older than the script's own save")
    ANOTHER_ROUND = Entry(
        "the snapshot of step {step} is from another round of a loop that distroml.epochs does not wrap"
    )
    ANOTHER_ROUND_OF_STEPS = Entry(
        "the snapshot of step {step} is from another round of a loop around distroml.steps"
    )
    PERHAPS_ANOTHER_ROUND = Entry(
        "the snapshot of step {step} may be from another round of a loop around distroml.steps"
    )
    OTHER_INITIAL_VALUE = Entry(
        "'{variable}' is not what the lost process had before its first step, and {problem}",
        "seed what draws it, so that each start of the script makes the same",
    )
    CHANGED_FOR_WORKERS = Entry(
        "'{variable}' has changed since the workers of its {loader} loader got their copies of it",
        "change it between epochs, and without persistent_workers",
    )
    OTHER_ORDER = Entry(
        "the sampler of its {loader} loader gives a new process another order of samples",
        "seed the generators that it makes",
    )
    INCOMPLETE_STREAM_STATE = Entry(
        "its {loader} loader gives other batches after load_state_dict, and is too long to be read again",
        "put its buffers and random generators into its state_dict",
    )
    OTHER_BATCHES = Entry(
        "its {loader} loader gives a new process other batches than it gave the lost one",
        "seed the generators that the stream makes, and leave its files unchanged during the run",
    )
    MISSING_GENERATOR = Entry("a new worker of its loader lacks the generator '{generator}'")
    ACCUMULATION_CHANGED = Entry(
        "the Trainer's place in its epoch depends on gradient_accumulation_steps"
    )
    LATE_CALLBACK = Entry("the callback {callback} was added during training")
    FOREIGN_METRIC = Entry(
        "the metric that is logged as '{name}' is no submodule of a new LightningModule"
    )
    OTHER_PLACE = Entry("the restart has come to {reached}, not to {expected}")
    RANKS_DIFFERED = Entry("a snapshot may hold the weights on which the ranks have differed")
    REPLAY_DIFFERED = Entry("a snapshot would lack the same state as the new process")
    LOOP_NOT_REACHED = Entry("its epoch has ended without the loop of that step")
    OTHER_EPOCHS = Entry("its outer loop has other items than before")
    OTHER_ITEM = Entry(
        "item {number} of {loop}{missing}",
        when="A loop yields another item than in the lost process. The run names it, and goes on.",
    )
    OTHER_NUMBER = Entry(
        "{loop} has gone on with {item} instead of {expected}",
        when="A loop over evenly spaced numbers repeats or skips one after a resume. The run names it, and goes on.",
    )
    OTHER_FIRST_ITEM = Entry("its loop begins at {item} instead of {expected}")
    PAST_SAVED_ITEM = Entry("{loop} is past its saved item, and cannot go back")
    OTHER_NUMBERS = Entry("{loop} no longer yields the saved numbers")
    SHARED_ITERATOR = Entry(
        "a loop goes on with an earlier iterator of a loader that has begun another pass"
    )
    MISSING_LOADER = Entry("a new process lacks the loader that '{variable}' reads")
    MISSING_ITERATOR = Entry("a new process cannot make the iterator of line {line} ({error})")
