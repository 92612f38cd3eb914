"""``submit`` follows a launcher, or says what the workers will do with it."""

import re

import pytest

from distroml.client.submission import prepare

FILES = {
    "t.py": "",
    "run.sh": "torchrun --nproc-per-node 2 t.py",
    "plain.sh": "# torchrun t.py\npip install deepspeed\npython t.py --deepspeed --fp16",
    "dpo.sh": "trl dpo --config dpo.yaml",
    "Makefile": "train:\n\tuv run accelerate launch t.py",
}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PET_NPROC_PER_NODE", "2")
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)


@pytest.mark.parametrize(
    ("script", "workers", "told"),
    [
        ("bash run.sh", 1, "run.sh names torchrun.*one worker.*--env PET_NPROC_PER_NODE"),
        ("nice ./run.sh", 2, "run.sh names torchrun, and each of the 2 workers"),
        ("bash dpo.sh", 2, "dpo.sh names trl dpo.*python -m trl.scripts.dpo"),
        ("make train", 2, "Makefile names accelerate launch"),
        ("sh -c 'cd . && torchrun t.py'", 2, "The command names torchrun"),
        ("srun -n 2 python t.py", 1, "leave srun out"),
        ("env A=1 torchrun only_on_nodes.py", 2, "there is no file only_on_nodes.py"),
        ("bash plain.sh", 2, "^Code: (?!.* names )"),
    ],
)
def test_a_launcher_that_stays_is_named(script, workers, told):
    submission = prepare({"script": script, "resources": {"workers": workers}})
    assert submission.document["script"] == script
    assert re.search(told, " ".join(submission.notes))


def test_the_submitters_variables_give_in_place_its_workers():
    document = prepare({"script": "torchrun t.py", "in_place": True}).document
    assert (document["resources"]["workers"], document["in_place"]) == (2, True)
