"""The tests that every build runs beyond ``make test``, whatever has changed."""

from __future__ import annotations

import re
from collections.abc import Mapping

from tests.compat.releases import LAST
from tests.suite.tiers import INTEGRATION

_LAST = rf"\[(\d+-)?{LAST.commit}]"
_PROGRAMS = r"programs/test_programs.py::test_program_recovers_in_place\w+"
REQUIRED = {
    "a chaos run": r"chaos/test_runs.py::\w+\[fixed-seed]",
    "the simulated launchers": "sim/launchers/test_seeds.py::test_random_faults",
    "chaos with distroml-run": "chaos/test_runs.py::test_the_launcher",
    "chaos with files": "chaos/test_runs.py::test_no_file",
    "the last release's archive": rf"compat/test_stored_data.py::test_(?!two_elastic|checkpoints_of_frameworks)\w+{_LAST}",
    "the last release's saved states": rf"compat/kept/test_kept_states.py::\w+\[{LAST.commit}",
    "the last release's log": rf"consensus/test_levels.py::\w+{_LAST}",
    "the upgrade from the last release": rf"compat/test_rolling.py::test_a_job_trains\w+{_LAST}",
    "a plain script's recovery": "launcher/test_run.py::test_a_standby_process_takes_over",
    "a recovery on several hosts": "launcher/rendezvous/test_hosts.py::test_a_late_third_host",
    "a recovery with distroml.steps": "launcher/test_recovery.py::test_a_sharded_script",
    "a warm recovery with --in-place": r"runtime/script/inside/restore/rollback/warm/test_recovery.py::test_in_place_takes_nothing\w+\[ddp]",
    "a sharded recovery with --in-place": r"programs/test_sharded.py::test_a_killed_rank\w+\[accelerate-fsdp2]",
    "Trainer's recovery in place": rf"{_PROGRAMS}\[trl-sft-lora]",
    "Lightning's recovery in place": rf"{_PROGRAMS}\[lightning-boring]",
    "Accelerate's recovery in place": "runtime/script/inside/fronts/frameworks/accelerate/test_recovery.py::test_kills_at_random",
    "the README's commands": "docs/test_walkthroughs.py::test_the_readme",
    "the tutorial's commands": "docs/test_walkthroughs.py::test_every_run_of_the_tutorial",
    "the search for import cycles": "test_layout.py::test_no_import_runs_in_a_circle",
    "the check of what scripts load": "runtime/script/test_imports.py",
}
"""What every build runs, with a regular expression for the beginning of its tests' ids below ``tests``.

The archived records, and the recoveries of a submitted script, of `distroml.elastic` and of adapters, are in the quick tier.
"""
HOLLOW_GPUS = "tests/hollow/"
"""The folder whose whole integration tier every build runs."""


def required_among(tests: Mapping[str, str]) -> set[str]:
    """Return the required ones among ``tests``, which has the tier of each.

    Raises:
        LookupError: no test matches one of the expressions, as after a test was renamed.
    """
    required = {
        test for test, tier in tests.items() if test.startswith(HOLLOW_GPUS) and tier == INTEGRATION
    }
    for subject, expression in REQUIRED.items():
        if not (matching := {test for test in tests if re.match(f"tests/{expression}", test)}):
            raise LookupError(
                f"Every build must run {subject}, but no test matches {expression}. Correct tests/ci/required.py."
            )
        required |= matching
    return required
