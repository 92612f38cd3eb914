"""A loop is found again after an edit, and no other loop is taken for it."""

import sys

import pytest

from distroml.runtime.script.inside.state.edits.edit import Edit

SCRIPT = """\
def run(name):
    for _ in marked(name):
        pass

def other():
    for _ in marked("other"):
        pass

def main():
    run("warmup")
    run("training")
    other()

main()
"""
RUN = "def run(name):\n    for _ in marked(name):\n        pass\n\n"


def sites_of(text):
    sites = {}

    def marked(name):
        frame, lines = sys._getframe(1), []
        while frame.f_code.co_filename == "train.py":
            lines.insert(0, ("train.py", frame.f_code.co_qualname, frame.f_lineno))
            frame = frame.f_back
        sites[name] = tuple(lines)
        return ()

    exec(compile(text, "train.py", "exec"), {"marked": marked})
    return sites


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("import os\n\n" + SCRIPT, ["training"]),
        ("\n" * 4 + SCRIPT, ["training"]),  # the first loop is at the line of the second
        (SCRIPT.replace("run(", "fit(").replace("main(", "start("), ["training"]),
        (SCRIPT.replace("_ in marked(name)", "_ in enumerate(marked(name))"), ["training"]),
        (SCRIPT.replace(RUN, "").replace("\nmain()", f"\n{RUN}main()"), ["training"]),
        (SCRIPT.replace("\nmain()", "\ndef launch():\n    main()\nlaunch()"), ["training"]),
        (SCRIPT.replace("def main():\n", "def main():\n    run('new')\n"), ["training"]),
        (SCRIPT.replace('run("training")', 'run("training", )'), ["training"]),
        (SCRIPT.replace('    run("training")\n', ""), []),
        (SCRIPT.replace("marked(name)", "range(3)"), []),
    ],
)
def test_which_loops_of_an_edited_script_match_the_saved_one(text, found):
    edit = Edit({"train.py": (SCRIPT.encode(), text.encode())})
    saved = sites_of(SCRIPT)["training"]
    assert [name for name, now in sites_of(text).items() if edit.is_same_site(saved, now)] == found
