"""Which devices, files and variables of its node a container gets."""

import os
from pathlib import Path

import pytest
from msgspec.structs import replace

import distroml
from distroml.common.host.isolation.sandbox_plan import Sandbox, User
from distroml.errors import InvalidSpec
from distroml.runtime.workspace.images import variables
from distroml.runtime.workspace.images.devices import devices_for
from distroml.runtime.workspace.images.mounts import mounts_for, unmounted_paths
from distroml.runtime.workspace.images.preparing import stack_for
from distroml.runtime.workspace.stack import ContainerFiles, Stack
from distroml.spec import Checkpointing, JobSpec, Resources
from distroml.spec.frameworks.containers import Mount
from tests.runtime.workspace.environments.plans import plan_of


def write(root, *names, text=""):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def test_an_isolated_worker_gets_no_image(tmp_path):
    sandbox = Sandbox(user=User(name="vision", uid=61001, gid=61001), home="/")
    plan = replace(plan_of(tmp_path, image="localhost/train"), sandbox=sandbox)
    with pytest.raises(InvalidSpec, match="image: node 'a' has --project-users"):
        stack_for(plan, pytest.fail, lambda: None)


def test_gpus_are_passed_through_unless_the_job_is_to_see_none(tmp_path):
    write(tmp_path, "dev/kfd", "dev/dri/renderD128", "dev/infiniband/uverbs0")
    write(tmp_path, "etc/cdi/gpus.yaml", text="cdiVersion: 0.5.0\nkind: nvidia.com/gpu\n")
    network, *amd = (str(tmp_path / "dev" / one) for one in ("infiniband", "kfd", "dri"))
    plan = plan_of(tmp_path)
    assert devices_for(plan, tmp_path).names == [network, *amd, "nvidia.com/gpu=all"]
    assert devices_for(replace(plan, visible_gpus=()), tmp_path).names == [network]


def test_no_job_loses_its_gpus_silently_for_lack_of_a_cdi_file(tmp_path):
    write(tmp_path, "dev/nvidiactl")
    write(tmp_path, "etc/cdi/other.yaml", text="kind: management.nvidia.com/gpu\n")
    assert "nvidia-ctk cdi generate" in devices_for(plan_of(tmp_path), tmp_path).warning
    with pytest.raises(InvalidSpec, match="nvidia-ctk cdi generate"):
        devices_for(plan_of(tmp_path, resources=Resources(gpus_per_worker=1)), tmp_path)


def test_the_runtimes_directories_stay_writable_below_a_read_only_mount(tmp_path):
    store = Checkpointing(store=f"file://{tmp_path}/shared")
    plan = plan_of(tmp_path / "data", script=None, checkpointing=store, mounts=(f"{tmp_path}:ro",))
    mounts = mounts_for(replace(plan, control_path=f"{tmp_path}/data/agent.sock"))
    below = {one.target: one.read_only for one in mounts if one.target.startswith(str(tmp_path))}
    assert below == {
        str(tmp_path): True,
        f"{tmp_path}/data": False,
        f"{tmp_path}/data/environments": True,
        f"{tmp_path}/shared": False,
    }


def is_writable(mounts, file):
    """Return whether a container with these mounts can write to the node's ``file``, under any path."""
    for mount in mounts:
        if file.is_relative_to(source := os.path.realpath(mount.source)):
            shown = mount.target / file.relative_to(source)
            around = [other for other in mounts if shown.is_relative_to(other.target)]
            if max(around, key=lambda other: len(other.target)) is mount and not mount.read_only:
                return True
    return False


@pytest.mark.parametrize(
    "requested",
    [
        "{0}/other",
        "{0}",
        "{0}:/elsewhere",
        "{0}/link:/elsewhere",
        "{0}/venv/site",
        "{0}/venv/site/alpha:/elsewhere",
        "{0}/data/environments:/elsewhere",
        distroml.__path__[0],
        f"{Path(distroml.__path__[0]).parent}:/elsewhere",
    ],
    ids=["none", "around", "moved", "link", "equal", "inside", "cache", "ours", "around-ours"],
)
def test_no_mount_lets_a_job_write_to_the_nodes_packages(tmp_path, monkeypatch, requested):
    write(tmp_path, "venv/site/alpha-1.dist-info/RECORD", "venv/site/alpha/a.py", "other/file")
    (tmp_path / "link").symlink_to("venv")
    monkeypatch.syspath_prepend(tmp_path / "link/site")
    plan = plan_of(tmp_path / "data", mounts=(requested.format(tmp_path),))
    mounts = mounts_for(replace(plan, script_dir=str(tmp_path)))
    packages = ("venv/site/alpha/a.py", "data/environments/a/a.py", distroml.__file__)
    assert not [name for name in packages if is_writable(mounts, (tmp_path / name).resolve())]
    assert all(is_writable(mounts, tmp_path / name) for name in ("other/file", "data/run/file"))
    assert len({mount.target for mount in mounts}) == len(mounts)


def test_a_scripts_own_folder_stays_writable_if_it_has_packages(tmp_path, monkeypatch):
    write(tmp_path, "project/alpha-1.dist-info/RECORD")
    monkeypatch.syspath_prepend(project := tmp_path / "project")
    plan = replace(plan_of(tmp_path, mounts=(str(project),)), script_dir=str(project))
    assert is_writable(mounts_for(plan), project / "model.pt")


@pytest.mark.parametrize(
    ("mount", "problem"), [("{0}/absent", "has no .*/absent"), ("{0}:{0}/run", "needs its own")]
)
def test_a_mount_that_cannot_be_made_is_named(tmp_path, mount, problem):
    with pytest.raises(InvalidSpec, match=f"mounts: node 'a' {problem}"):
        mounts_for(plan_of(tmp_path, mounts=(mount.format(tmp_path),)))


def test_paths_that_only_the_node_has_are_found(tmp_path):
    write(tmp_path, "nfs/corpus", "mounted/corpus")
    script = f"python train.py --out={tmp_path}/nfs/new {tmp_path}/mounted/new {tmp_path}/nowhere"
    spec = JobSpec(script=script, env={"DATA": f"{tmp_path}/nfs/corpus"})
    found = unmounted_paths(spec, lambda path: Path(str(path).replace("/nfs", "/absent")))
    assert found == [f"{tmp_path}/nfs/corpus", f"{tmp_path}/nfs/new"]


def test_absolute_links_lead_to_the_containers_files(tmp_path):
    (tmp_path / "python").symlink_to(tmp_path / "bin/../python3")
    found = ContainerFiles(os.getpid(), (), "").on_node(tmp_path / "python")
    assert found == Path(f"/proc/{os.getpid()}/root{tmp_path}/python3")


def test_the_image_describes_the_software_and_the_node_the_hardware():
    kept = {
        "NCCL_IB_HCA": "mlx5",
        "HF_HOME": "/data/hf",
        "AWS_SECRET_ACCESS_KEY": "/x",
        "TZ": "UTC",
    }
    node = kept | {
        "PATH": "/bin",
        "PYTHONPATH": "/data",
        "CUDA_HOME": "/cuda",
        "NCCL_TOPO_FILE": "/t.xml",
    }
    image, mounts = {"PATH": "/opt/bin", "NCCL_IB_HCA": "none"}, [Mount("/data", "/data")]
    stack = Stack(variables=variables.changes(node, image, mounts))
    assert stack.environment(node) == kept | {"PATH": "/opt/bin"}
    assert variables.missed(node, mounts) == ["NCCL_TOPO_FILE"]
