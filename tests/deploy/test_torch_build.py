"""Choosing a build of torch, with real pip and an index of tiny wheels."""

import base64
import inspect
import os
import subprocess
import zipfile

import pytest

from distroml.deploy import torch_build
from distroml.deploy.ssh import on_host
from distroml.deploy.ssh.plan import Cluster, with_options
from distroml.deploy.ssh.release import Release
from distroml.deploy.torch_build import Build, BuildError, parse, pinned_version
from distroml.errors import ConfigError

PINS = "torch==2.13.0\n"
LIMIT_S = 240


def test_a_build_is_a_name_or_an_index():
    assert parse("cu126") == Build("cu126", "https://download.pytorch.org/whl/cu126")
    assert parse("rocm", "https://mirror/{build}") == Build("rocm7.2", "https://mirror/rocm7.2")
    assert parse("cpu", "") == Build("cpu", "")
    assert parse("https://mirror/simple") == Build("", "https://mirror/simple")


def test_each_python_gets_its_own_pin():
    pins = 'torch==1.0; python_version < "3.12"\ntorch==2.0; python_version >= "3.12"\n'
    assert [pinned_version(pins, (3, minor)) for minor in (11, 12, 14)] == ["1.0", "2.0", "2.0"]


@pytest.mark.parametrize("text", ["cuda", "cu12.6", "CPU", "cpu ", "", "mirror/whl", "https://"])
def test_invalid_build_is_refused_with_the_choices(text):
    with pytest.raises(BuildError, match="Give cpu, cu126, cu130, rocm"):
        parse(text)


@pytest.mark.parametrize(
    ("build", "pins", "told"),
    [
        ("cpu", None, "needs --install"),
        ("cpu", "", "constraints.txt beside its wheel"),
        ("gpu", PINS, "'gpu' is not a build"),
        ("https://me:secret@mirror/", PINS, "put its login in ~/.netrc"),
    ],
)
def test_up_refuses_before_it_asks_a_host(build, pins, told):
    release = Release(id="1", file_name="w", wheel=b"", extras="", constraints=pins or "")
    options = {"torch_build": build, "release": None if pins is None else release}
    with pytest.raises(ConfigError, match=told) as refusal:
        with_options(Cluster(name="lab"), options)
    assert "secret" not in refusal.value.detail


def publish(index, name, version, files, *requirements):
    stem = f"{name.replace('-', '_')}-{version}"
    wheel, info = index / name / f"{stem}-py3-none-any.whl", f"{stem}.dist-info"
    fields = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
    files = files | {
        f"{info}/METADATA": "\n".join(fields + [f"Requires-Dist: {one}" for one in requirements]),
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{path},,\n" for path in [*files, f"{info}/RECORD"])
    wheel.parent.mkdir(parents=True)
    with zipfile.ZipFile(wheel, "w") as archive:
        for path, text in files.items():
            archive.writestr(path, text)
    wheel.with_name("index.html").write_text(f'<a href="{wheel.as_uri()}">{wheel.name}</a>')
    return wheel


def publish_torch(index, version, library, *, cuda=None, hip=None):
    """Publish a fake torch that can be imported only with the files of its own GPU library."""
    source = f"""
import gpu_library, types
assert gpu_library.NAME == {library!r}, "undefined symbol"
__version__, version = {version!r}, types.SimpleNamespace(cuda={cuda!r}, hip={hip!r})
"""
    publish(index, "torch", version, {"torch.py": source}, library)


@pytest.fixture
def indexes(tmp_path, monkeypatch):
    """PyTorch's, by build, and ``pypi``, which is all that pip is set to use."""
    root = tmp_path / "indexes"
    for library in ("nvidia-nccl-cu12", "nvidia-nccl-cu13"):
        publish(root / "pypi", library, "1", {"gpu_library.py": f"NAME = {library!r}"})
    publish(root / "pypi", "triton-rocm", "9", {"gpu_library.py": "NAME = 'of a stranger'"})
    publish(root / "rocm7.2", "triton-rocm", "1", {"gpu_library.py": "NAME = 'triton-rocm'"})
    publish_torch(root / "pypi", "2.13.0+zzz", "nvidia-nccl-cu13", cuda="13.0")
    publish_torch(root / "cu126", "2.13.0+cu126", "nvidia-nccl-cu12", cuda="12.6")
    publish_torch(root / "rocm7.2", "2.13.0+rocm7.2", "triton-rocm", hip="7.2")
    publish(root / "broken", "torch", "2.13.0", {"torch.py": "raise OSError('no libcudart')"})
    for name in [name for name in os.environ if name.startswith("PIP_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    for name in ("PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL"):
        monkeypatch.setenv(name, (root / "pypi").as_uri())
    return root


@pytest.mark.slow
def test_a_host_gets_the_chosen_build_and_an_environment_can_change_to_another(tmp_path, indexes):
    wheel = publish(tmp_path, "distroml", "1", {}, "torch")
    python = on_host.Node(str(tmp_path), "lab", "a").install(
        *("1", wheel.name, base64.b64encode(wheel.read_bytes()).decode(), "", PINS),
        torch_build=(indexes / "cu126").as_uri(),
        torch_installer=inspect.getsource(torch_build),
    )
    (tmp_path / "pins").write_text(PINS)

    def choose(build, *, by_name=True):
        mirror = [f"--index={indexes.as_uri()}/{{build}}"] * by_name
        command = [python, "-I", torch_build.__file__, *mirror, build, tmp_path / "pins"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S)
        return done.stderr if done.returncode else done.stdout

    def packages():
        (site,) = tmp_path.glob("releases/*/lib/*/site-packages")
        return {one.stem for one in site.glob("[nt]*.dist-info")}

    assert "pip got no torch 2.13.0+cu130" in choose("cu130")
    assert packages() == {"torch-2.13.0+cu126", "nvidia_nccl_cu12-1"}
    assert choose("rocm") == "torch 2.13.0+rocm7.2 is installed, with ROCm 7.2.\n"
    assert packages() == {"torch-2.13.0+rocm7.2", "triton_rocm-1"}
    broken = (indexes / "broken").as_uri()
    assert "cannot be imported (OSError: no libcudart)" in choose(broken, by_name=False)
