import socket
from contextlib import closing

from distroml.runtime.script.worker.processes.store.server import StoreServer
from distroml.runtime.script.worker.progress.pipe import Imported
from distroml.runtime.script.worker.survivors import versions
from distroml.runtime.script.worker.survivors.versions import Comparison, Conflict


def read(checksum, *, changed=0, at=10, is_fresh=False, name="recipe.py"):
    return Imported(name, checksum, changed, at, is_fresh)


def outcome(first, second, *, may_restart=True):
    conflicts = [*filter(None, [versions.conflict_between(first, second)])]
    obstacle, warning = versions.verdict(conflicts, may_restart=may_restart)
    return str(obstacle or ""), warning


def test_an_edit_restarts_all_ranks_whichever_reports_first():
    survivor, newcomer = read(1), read(2, changed=15, at=20)
    for pair in ((survivor, newcomer), (newcomer, survivor)):
        reason, warning = outcome(*pair)
        assert reason.startswith("recipe.py changed during the run")
        assert not warning


def test_an_edit_is_only_named_where_no_rank_is_older_than_the_others():
    reason, warning = outcome(read(1), read(2, changed=15, at=20), may_restart=False)
    assert not reason
    assert warning.startswith("recipe.py changed during the run")


def test_different_copies_on_hosts_are_only_named():
    reason, warning = outcome(read(1), read(2, changed=5, at=20))
    assert not reason
    assert "different versions of recipe.py" in warning


def test_a_touched_or_generated_file_restarts_nothing():
    assert outcome(read(1), read(1, changed=15, at=20)) == ("", "")
    generated = read(1, changed=5, is_fresh=True)
    assert outcome(generated, read(2, changed=15, at=20, is_fresh=True)) == ("", "")
    assert not outcome(generated, read(2, changed=15, at=20))[0]


def test_ranks_compare_only_the_files_that_both_import_also_later(monkeypatch):
    monkeypatch.setattr(versions, "PATIENCE_S", 60)
    common = [read(number, name=f"module{number}.py") for number in range(200)]
    with closing(StoreServer(socket.create_server(("127.0.0.1", 0)))) as store:
        survivor, newcomer = (Comparison(f"127.0.0.1:{store.port}") for _ in range(2))
        assert survivor.poll([*common, read(1), read(1, name="plots.py")]) == []
        assert newcomer.poll(common) == []
        late = read(2, changed=15, at=20)
        assert newcomer.poll([*common, late]) == [Conflict("recipe.py", is_edit=True)]
        assert newcomer.poll([*common, late]) == []
    assert newcomer.poll([*common, late, read(3, name="other.py")]) == []
