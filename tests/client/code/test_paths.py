"""A job uses the files that were submitted, whichever way its command, its variables or an editable install lead to them."""

import os
import shlex
import shutil
import subprocess
import sys
import venv

import pytest

from distroml.client.submission import prepare
from distroml.errors import InvalidSpec


@pytest.fixture
def project(tmp_path, monkeypatch):
    root = tmp_path / "my project"
    files = {
        "tools/train.py": "import lab; print(lab.RATE)",
        "src/lab/__init__.py": "RATE = 0.1",
        "configs/base.yaml": "",
        "data/README": "",
        "data/rows.bin": "",
        ".gitignore": "*.bin\n*.so\n",
    }
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
    monkeypatch.chdir(root)
    return root


@pytest.fixture
def python(tmp_path):
    venv.create(tmp_path / "env", symlinks=True)
    return tmp_path / "env" / "bin" / "python"


def install(python, name, text):
    (packages,) = python.parents[1].glob("lib/python*/site-packages")
    (packages / name).write_text(text)


def submitted(*arguments, python="python", **fields):
    return prepare({"script": [python, "tools/train.py", *arguments], **fields})


def rate_of(submission, place):
    """What the job prints on a node, after its user has gone on editing."""
    root = submission.package.root
    shutil.copytree(root, place)
    (root / "src/lab/__init__.py").write_text("RATE = 0.555")
    document = submission.document
    environ = os.environ | document.get("env", {})
    return subprocess.check_output(shlex.split(document["script"]), cwd=place, env=environ).strip()


def test_an_install_by_a_pth_file_gives_way_to_the_submitted_files(project, python, tmp_path):
    install(python, "lab.pth", f"# a comment\r\n{project}/src\r\n")
    submission = submitted(python=python)
    assert any("editable" in note and "PYTHONPATH=src" in note for note in submission.notes)
    assert rate_of(submission, tmp_path / "node") == b"0.1"


@pytest.mark.integration
def test_submitted_files_override_a_setuptools_finder_install(project, python, tmp_path):
    make = (
        "import sys; from setuptools.command.editable_wheel import _finder_template as made;"
        "print(made('lab', {'lab': sys.argv[1]}, {}))"
    )
    finder = subprocess.check_output([sys.executable, "-c", make, project / "src/lab"], text=True)
    install(python, "__editable___lab_finder.py", finder)
    install(python, "lab.pth", "import __editable___lab_finder as finder; finder.install()")
    assert rate_of(submitted(python=python), tmp_path / "node") == b"0.1"


@pytest.mark.parametrize("kind", ["single module", "flit --symlink", "setuptools, strict"])
def test_rarer_editable_installs_add_their_source_to_pythonpath(project, python, kind):
    (packages,) = python.parents[1].glob("lib/python*/site-packages")
    if kind == "single module":
        (project / "src/one.py").touch()
        install(python, "__editable___one_finder.py", f"MAPPING = {{'one': '{project}/src/one'}}")
    elif kind == "flit --symlink":
        (packages / "lab").symlink_to(project / "src/lab")
    else:
        links = project / "build/__editable__.lab-1-py3-none-any"
        (links / "lab").mkdir(parents=True)
        (links / "lab/__init__.py").symlink_to(project / "src/lab/__init__.py")
        (project / ".gitignore").write_text("build/")
        install(python, "__editable__.lab-1.pth", str(links))
    assert submitted(python=python).document.get("env") == {"PYTHONPATH": "src"}


def test_the_users_own_path_comes_first(project, python):
    install(
        python, "_editable_impl_lab.py", f"F.map_module('lab', '{project}/src/lab/__init__.py')"
    )
    submission = submitted(python=python, env={"PYTHONPATH": f"/opt/lib:{project}/tools"})
    assert submission.document["env"] == {"PYTHONPATH": "/opt/lib:tools:src"}


def test_installs_that_lead_elsewhere_change_nothing(project, python, tmp_path):
    install(python, "other.pth", f"{tmp_path}/other\n{project}/not-there\nimport sys\n")
    install(python, "__editable___broken_finder.py", "MAPPING = {broken}")
    assert "env" not in submitted(python=python).document


@pytest.mark.parametrize(
    ("trouble", "advice"),
    [("extension", "'!/src/lab/fast.so'"), ("other name", "named research"), ("-I", "-E or -I")],
)
def test_an_install_that_cannot_give_way_is_refused(project, python, trouble, advice):
    name = "research" if trouble == "other name" else "lab"
    install(python, "__editable___lab_finder.py", f"MAPPING = {{'{name}': '{project}/src/lab'}}")
    if trouble == "extension":
        (project / "src/lab/fast.so").touch()
    with pytest.raises(InvalidSpec, match=advice):
        prepare({"script": [python, *["-uI"] * (trouble == "-I"), "tools/train.py"]})


@pytest.mark.parametrize(
    ("typed", "sent", "note"),
    [
        ("{root}/configs/base.yaml", "configs/base.yaml", "becomes"),
        ("--configs={root}/configs/", "--configs=configs/", "becomes"),
        ("+base={link}/configs/base.yaml", "+base=configs/base.yaml", "becomes"),
        ("--data={root}/data", "--data={root}/data", "not shipped as a whole"),
        ("{root}/data/rows.bin", "{root}/data/rows.bin", "not shipped:"),
        ("--out={root}/results", "--out={root}/results", "not shipped:"),
    ],
)
def test_absolute_paths_into_the_directory(project, tmp_path, typed, sent, note):
    places = {"root": project, "link": tmp_path / "link"}
    places["link"].symlink_to(project)
    typed, sent = typed.format(**places), sent.format(**places)
    submission = submitted(typed, on_restart=[typed], env={"GIVEN": typed.rpartition("=")[2]})
    document = submission.document
    assert shlex.split(document["script"])[2:] == shlex.split(document["on_restart"]) == [sent]
    assert document["env"] == {"GIVEN": sent.rpartition("=")[2]}
    assert sum(note in one for one in submission.notes) == 1


@pytest.mark.parametrize("word", ["../results", "--out=./../results/a", "out=tools/../../results"])
def test_a_path_out_of_the_working_directory_is_refused(project, word):
    with pytest.raises(InvalidSpec, match=r"script: .* Use a path inside, such as results"):
        submitted(word)


@pytest.mark.parametrize("word", ["../configs/base.yaml", "tools/../out", "..", "...", "/data/x"])
def test_unaffected_script_arguments_are_not_rewritten(project, word):
    assert shlex.split(submitted(word).document["script"])[2:] == [word]
