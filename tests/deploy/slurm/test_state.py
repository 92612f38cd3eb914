"""One allocation at a time has a state directory, also where locks do not reach other hosts."""

import pytest

from distroml.common.host.slurm import Allocation
from distroml.deploy.slurm import state
from distroml.errors import ConfigError, Conflict


def hold(root, job_id, live_state=lambda _: None, cluster="site"):
    allocation = Allocation(cluster=cluster, job_id=job_id, host_list="n1")
    return state.StateDirectory(root).held_by(allocation, live_state)


def use(*arguments, **options):
    with hold(*arguments, **options):
        pass


def test_state_directory_becomes_private(tmp_path):
    tmp_path.chmod(0o755)
    use(tmp_path, "1")
    assert tmp_path.stat().st_mode & 0o777 == 0o700


def test_a_directory_with_other_files_is_left_alone(tmp_path):
    (tmp_path / "train.py").touch()
    with pytest.raises(ConfigError, match="has other files"):
        use(tmp_path, "1")
    assert [path.name for path in tmp_path.iterdir()] == ["train.py"]


def test_a_running_job_keeps_others_out_without_a_lock_but_not_its_own_requeue(tmp_path):
    use(tmp_path, "1")
    with pytest.raises(Conflict, match="afterany:1"):
        use(tmp_path, "2", {"1": "RUNNING"}.get)
    use(tmp_path, "1", {"1": "RUNNING"}.get)


def test_a_job_whose_processes_are_being_ended_is_waited_for(tmp_path, monkeypatch):
    monkeypatch.setattr(state, "COMPLETING_POLL_S", 0)
    answers = [None, "COMPLETING", "COMPLETING"]
    use(tmp_path, "1")
    use(tmp_path, "2", lambda _: answers.pop())
    assert not answers


def test_only_one_of_two_racing_jobs_gets_the_state_directory(tmp_path):
    use(tmp_path, "1")
    with pytest.raises(Conflict, match="in use"):
        use(tmp_path, "2", lambda _: use(tmp_path, "3"))


def test_allocation_cannot_hold_the_state_directory_twice(tmp_path):
    with hold(tmp_path, "1"), pytest.raises(Conflict, match="in use"):
        use(tmp_path, "1")


def test_a_job_of_another_slurm_cluster_is_not_taken_for_ended(tmp_path):
    use(tmp_path, "1")
    with pytest.raises(Conflict, match="another Slurm cluster, 'site'"):
        use(tmp_path, "1", cluster="other")
