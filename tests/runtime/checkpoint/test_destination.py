"""The advice of an import that leaves a run out can be followed."""

from distroml.consensus.audit import REMOVED
from distroml.runtime.checkpoint.ownership import destination
from tests.builders import Log


def test_nobody_is_told_to_create_a_project_that_stands_for_removed_ones() -> None:
    for project in (None, "default"):
        problem = destination(Log().state, [REMOVED], project, None).problem
        assert problem.startswith("its project was removed; give it to another with --from-project")
