"""Who may change a saved view, how many there are, and how long they last."""

from __future__ import annotations

from hypothesis import strategies as st

from distroml.model.commands.projects import CreateProject, RemoveProject
from distroml.model.commands.saved_views import RemoveView, SaveView
from distroml.model.projects import MAX_VIEWS, Project
from tests.builders import Log


def save(name: str = "best", owner: str = "ci", *, is_admin: bool = False) -> SaveView:
    return SaveView(project="default", name=name, query=owner, owner=owner, is_admin=is_admin)


def remove(name: str = "best", owner: str = "ci") -> RemoveView:
    return RemoveView(project="default", name=name, owner=owner)


SAVED_VIEW_COMMANDS = st.one_of(
    st.builds(save, st.sampled_from("ab"), st.sampled_from("xy")),
    st.builds(remove, st.sampled_from("ab"), st.sampled_from("xy")),
)


def test_a_view_is_changed_only_by_its_owner_or_an_admin() -> None:
    log = Log()
    log.ok(save())
    assert (
        log(save(owner="other")).outcome.error
        == log(remove(owner="other")).outcome.error
        == "permission-denied"
    )
    log.ok(save(owner="admin", is_admin=True))
    view = log.state.saved_views["default"]["best"]
    assert (view.query, view.owner) == ("admin", "ci")
    log.ok(remove())
    assert log.state.saved_views == {}
    assert log(remove()).outcome.error == "not-found"


def test_a_full_project_takes_no_further_view() -> None:
    log = Log()
    for number in range(MAX_VIEWS):
        log.ok(save(str(number)))
    assert "remove one first" in log(save()).outcome.detail
    log.ok(save("0"))


def test_views_go_with_their_project() -> None:
    log, view = Log(), SaveView(project="vision", name="best", query="", owner="")
    assert log(view).outcome.error
    log.ok(CreateProject(project=Project(name="vision")))
    log.ok(view)
    log.ok(RemoveProject(project="vision"))
    assert log.state.saved_views == {}
