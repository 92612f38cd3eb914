"""Verdicts on exceptions and exits."""

from distroml.model.jobs.evidence.ends import Raised
from distroml.model.jobs.evidence.sentences import LEFT_EARLY, NO_SAVE_YET
from tests.runtime.inspection.verdicts.ends.incidents import DURING, raised, verdict


def test_an_exception_is_quoted_with_the_users_own_frames():
    found = verdict(1, raised("ValueError: bad shape"), clues={"echoes": (0, 2)})
    assert found.summary == "rank 1 on host b raised ValueError: bad shape (/home/me/train.py:41)"
    assert found.evidence == (
        "  /home/me/train.py:90 in <module>: main()",
        "  /home/me/train.py:41 in main: loss = model(x)",
        "  torch/nn/linear.py:125 in forward",
    )
    assert (found.kind, found.ranks, found.echoes) == ("exception", (1,), (0, 2))


def test_the_first_of_chained_exceptions_leads_unless_it_only_steers_the_program():
    cleanup = DURING + raised("OSError: closed", 60)
    assert "raised KeyError: 'x' (/home/me/train.py:41), and then OSError" in (
        verdict(1, raised("KeyError: 'x'") + cleanup).summary
    )
    assert verdict(1, raised("StopIteration") + cleanup).summary.endswith(
        "raised OSError: closed (/home/me/train.py:60)"
    )


def test_a_loader_workers_exception_is_taken_from_the_error_that_passes_it_on():
    outer = raised("KeyError: Caught KeyError in DataLoader worker process 0.")
    found = verdict(1, f"{outer}Original {raised('KeyError: 7', 12)}")
    assert found.summary.endswith("KeyError: 7 (in a DataLoader worker at /home/me/train.py:12)")


def test_nobody_is_blamed_for_an_error_of_all_ranks():
    error = raised("ValueError: bad shape")
    found = verdict(1, error, clues={"others": (0, 2), "alike": (0, 2)})
    assert (found.ranks, found.summary[:21]) == ((), "every rank (ranks 0-2")
    found = verdict(1, error, clues={"others": (0, 2), "alike": (2,)})
    assert found.ranks == (1, 2)
    assert found.evidence[-1].startswith("Rank 0 failed later in another way")


def test_advice_fits_the_way_in_which_the_script_was_started():
    error = "ModuleNotFoundError: No module named 'einops'"
    assert "PYTHONPATH" in verdict(1, raised(error)).advice
    found = verdict(
        1, raised(error), launched=False, cause={"error": f"{error}. Use --environment"}
    )
    assert found.advice == "Use --environment."
    assert "--environment" not in found.summary


def test_an_exit_names_its_line_and_the_error_that_was_caught_before():
    exit_call = raised("SystemExit: 3", 70)
    found = verdict(3, raised=Raised(at=0, traceback=exit_call, exit_code=3), last_words=("bye",))
    assert found.summary.endswith("code 3 at /home/me/train.py:70 after it printed: bye")
    chain = raised("KeyError: 'x'") + DURING + exit_call
    found = verdict(3, raised=Raised(at=0, traceback=chain, exit_code=3))
    assert "raised KeyError: 'x'" in found.summary
    assert "sys.exit(3) was called at /home/me/train.py:70" in found.evidence[-1]


def test_wrong_arguments_an_early_exit_and_a_missing_command_are_told_apart():
    words = ("usage: train.py [-h]", "train.py: error: unrecognized arguments: --lr")
    assert verdict(2, last_words=words).summary.endswith("arguments: unrecognized arguments: --lr")
    assert "code 0 while the other ranks" in verdict(0, cause={"error": LEFT_EARLY}).summary
    assert "does not find a command" in verdict(127).advice


def test_a_restart_that_distroml_chose_is_not_taken_for_the_scripts_error():
    assert verdict(1, raised("OSError: no save"), cause={"error": NO_SAVE_YET}).kind == "other"


def test_an_exception_is_still_known_when_a_finished_job_has_dropped_its_traceback():
    found = verdict(1, cause={"error": "torch.linalg.LinAlgError: singular"})
    assert found.summary == "rank 1 on host b raised LinAlgError: singular"


def test_colours_in_a_message_are_dropped():
    assert (
        "raised ValueError: red (" in verdict(1, raised("ValueError: \x1b[31mred\x1b[0m")).summary
    )
