"""The obstacles to replay, by which survivors wait while a new process repeats the lost rank's step."""

from distroml.model.layout.obstacles.entries import Entry


class NoReplay:
    """No step can be replayed.

    The script trains on, and a failure restarts all ranks. That holds for the rest of the start, unless an entry says
    otherwise.
    """

    SECOND_TRAINING = Entry(
        "it has a second training loop, to which a new process could not be steered"
    )
    STATE_NOT_SENT = Entry("its state at step {step} cannot be given to a new process: {error}")
    LATE_GROUP = Entry(
        "it makes a process group during training, which a new process would not have"
    )
    SEVERAL_THREADS = Entry(
        "it makes collectives in several threads, whose order a new process could not repeat"
    )
    STEPS_APART = Entry("its ranks do not begin and end their steps together")
    RANKS_DIFFER = Entry("its ranks have different weights or optimizer states after step {step}")
    LARGE_SETUP = Entry("it makes {excess} before its first step, which are too many to keep")
    NO_GRADIENTS = Entry(
        "its last step exchanged no gradients, by which a new process could show that it computes the same",
        "run a backward pass through DDP in each step",
        when="It holds only until the next step with gradients.",
    )
    LARGE_STEP = Entry(
        "it makes {excess} between two steps, which are too many to keep",
        "gather less, such as metrics instead of logits",
        when="It holds only for that step, which is often an evaluation.",
    )
    LARGE_OWN_VALUES = Entry(
        "a rank has values in {names} that no other rank has, and that are too large to be sent",
        "keep them the same on all ranks, or below {step_mib} MiB of changes in a step and {total_mib} MiB in all",
        when="It holds while the ranks differ in them.",
    )
    STEPS_BEGIN_APART = Entry("its ranks do not begin their steps together")
    WORKER_UNREACHABLE = Entry(
        "it cannot reach its worker, as from a container with a network of its own"
    )
    OUTSIDE_FRAMEWORK = Entry("it trains outside of the loop of a supported framework")
    NO_WORKER = Entry("no worker has started it")
    OWN_RANKS = Entry("it starts or numbers its ranks by itself")
    ONE_RANK = Entry("it has only one rank, so none would survive")
    BACKEND = Entry("the backend {backend} is not covered")
    SEVERAL_PROGRAMS = Entry("it has several programs that make a process group")
    SECOND_WORLD = Entry("it makes a second process group, with other ranks")
    UNEVEN_INPUTS = Entry("ranks with uneven inputs (Join) are not covered")
    DDP_OPTION = Entry(
        "DDP with {option} is not covered",
        when="A communication hook, `static_graph` or sparse gradients.",
    )
    UNCOVERED_CALL = Entry(
        "it uses {function} of torch.distributed, which is not covered",
        when="Point-to-point messages, scatter, all-to-all, reduce-scatter, coalesced or sparse collectives, "
        "and `split_group`, which a `DeviceMesh` of several dimensions uses with a `device_id`.",
    )
    WEIGHTS_ONLY = Entry("collectives of objects with weights_only=True are not covered")
    MARKED_LOOP = Entry("{cause}, which restarts all ranks from memory")
    NO_REPLICA = Entry(
        "{cause}",
        when="The model is sharded, or there is only one rank. All ranks go back to a memory snapshot instead.",
    )


class GivenUp:
    """A recovery in place is given up.

    All ranks restart, from a snapshot if the run has a state directory, or else from the script's own save.
    """

    JOURNAL_DROPPED = Entry("there were {excess} since the step began, which are too many to keep")
    REPLAY_DIFFERS = Entry(
        "after step {step} the new process of rank {rank} {difference}. The script has state that was not carried, or "
        "does not compute the same twice"
    )
    INPUT_LOST = Entry("no rank still has what rank {rank} sent after step {step}")
    LATE_CHANGE = Entry(
        "'{variable}' is too large to be compared in each step, and had changed shortly before the failure"
    )
    OTHER_STEP = Entry("the new process has come to {reached}, not to {expected}")
    STATE_LOST = Entry("no rank still has the state of rank {rank}")
    TOO_EARLY = Entry("a rank was lost before the first step")
    WEIGHTS_CHANGED = Entry(
        "the script has just changed weights outside of its optimizer's step for the first time, so no rank has a "
        "copy"
    )
    NO_COMPLETE_STEP = Entry("no rank has a complete snapshot with all results since")
    UNVERIFIABLE = Entry(
        "no kept exchange of gradients could show that a new process computes the same"
    )
    HOLDERS_LOST = Entry(
        "rank {rank} was lost together with all ranks that held its random generators, buffers and variables"
    )
    TIMED_OUT = Entry(
        "{error}", when="A collective has waited for longer than the script's own timeout."
    )
    OTHER_SETUP = Entry("it has rehearsed another setup than the other ranks have made")
    STILL_IMPORTING = Entry(
        "the recovery needs the module {module}, which the script is still importing",
        "train in a function that is called after the import",
    )
    RECOVERY_FAILED = Entry("the recovery has failed ({error})")
    RANKS_CHANGED = Entry("a rank's number or the world size has changed")
    MIXED_VERSIONS = Entry("its processes run different versions of DistroML")
    SURVIVORS_LOST = Entry("all survivors were lost before a new process had their state")
    TOO_SLOW = Entry("the new process has not caught up within {minutes} minutes")
    UPDATE_NOT_TAKEN = Entry("the new process cannot take a survivor's update, since {cause}")
    NEWCOMER_FALLS_BACK = Entry("a new process cannot join the others: {cause}")
    NEWCOMER_FAILED = Entry("a new process failed on its way to the others' step: {error}")
    CODE_EDITED = Entry("{files} changed during the run, so the ranks would run different versions")
    NO_SURVIVOR = Entry("no process that has the state is left")
    LOST_IN_NEW_GROUP = Entry("a rank was lost while the ranks made a process group")
    NEWCOMER_ENDED = Entry("the new process has {ended} before it caught up")
    EXTRA_COLLECTIVE = Entry(
        "the new process makes {collective} before its first step, which the lost one did not"
    )
