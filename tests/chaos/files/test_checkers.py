"""Each checker of files passes a harmless history, and finds each harm that it is there for."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from chaos.files.checkers import Run, judge
from chaos.files.plans import STEPS, Kill, Link, Loop, Output, Plan, Series
from chaos.files.records import (
    FOLDER,
    LINK,
    Entry,
    Exited,
    Files,
    Hindered,
    Looked,
    Readied,
    Record,
    Said,
    Saved,
    Struck,
    When,
    Wrote,
)

MIB = 2**20
KILL = Kill(step=9)
PLAN = Plan(
    outputs=(
        Output(name="log", writer="append", steps=(3, 8), link=Link.HARD),
        Output(name="sample", writer="as_text", steps=(8,), is_numbered=True),
    ),
    series=(Series(name="model", writer="as_pickle", rotation="Linked", steps=(3, 8), is_folder=True),),
    kills=(KILL,),
)  # fmt: skip
CALM = replace(PLAN, kills=())


def file(content: str, size: int = 10) -> Entry:
    return Entry(content, size, 0o644, inode=content, text=content)


def save(step: int, place: str = "work/out") -> Files:
    path = f"{place}/model-{step:02}"
    return {path: Entry(FOLDER), **{f"{path}/{part}": file(f"{part}{step}", MIB) for part in "ab"}}


def latest(step: int) -> Files:
    return {"work/out/model-latest": Entry(f"{LINK}model-{step:02}")}


def without(files: Files, path: str) -> Files:
    return {name: entry for name, entry in files.items() if name != path}


OTHERS = {"work/shared.json": file("theirs"), "work/request.txt": file("please")}
LOG = dict.fromkeys(("work/out/log.log", "work/out/other-name-of-log.log"), file("step 3; step 8;"))
SAMPLE = {"work/out/sample-8.txt": file("sample")}
REST = OTHERS | LOG | SAMPLE
WHOLE = REST | save(8) | latest(8)
UNDONE = REST | save(3) | latest(3) | save(8, "work/.aside")
NAMED = "distroml: what was undone is in work/.aside"


def history(
    *, ready: Files = WHOLE, after: Files | None = None, end: Files = WHOLE, to_step: int = 5
) -> list[Record]:
    """Return a run's history, which has a failure if there is a look ``after`` it."""
    records: list[Record] = [
        *(Saved(series="model", step=n, parts={"/a": f"a{n}", "/b": f"b{n}"}) for n in (3, 8)),
        Wrote(path="work/shared.json", text="theirs", is_lasting=True),
        Wrote(path="work/request.txt", text="please", is_lasting=False),
        *(Looked(when=When.STEP, step=step, files=WHOLE) for step in range(STEPS)),
        Readied(standbys=1, has_settled=True),
        Looked(when=When.READY, step=4, files=ready),
    ]
    if after is not None:
        records += [Looked(when=When.FAILURE, step=9, files=WHOLE), Struck(kill=KILL)]
        records += [Said(text=NAMED), Looked(when=When.RECOVERED, step=to_step, files=after)]
    return [*records, Looked(when=When.END, step=STEPS - 1, files=end), Exited(code=0)]


def found(records: list[Record], plan: Plan = PLAN, torchrun: list[Record] | None = None) -> str:
    return "\n".join(f"{v.checker}: {v.what}" for v in judge(Run(plan, records, torchrun)))


@pytest.mark.parametrize(
    "records",
    [
        history(after=WHOLE),
        history(after=UNDONE),
        history(after=REST | save(8, "work/.aside"), to_step=2),
        history(after=WHOLE, end=without(WHOLE, "work/request.txt")),
        history(after=WHOLE, ready=WHOLE | {"work/.held/old": file("old", 5 * MIB)}),
    ],
    ids=["nothing undone", "a save undone", "the first save undone", "a request served", "some files held"],
)  # fmt: skip
def test_a_harmless_recovery_passes(records: list[Record]) -> None:
    assert not found(records)


HARMS = {
    "others_writes_kept: after the recovery to step 5, work/request.txt lacks": history(after=WHOLE | {"work/request.txt": file("an older one")}),
    "others_writes_kept: at the end, after step 19, work/shared.json lacks": history(after=WHOLE, end=without(WHOLE, "work/shared.json")),
    "others_writes_kept: the second program failed": [Hindered(why="locked"), *history(after=WHOLE)],
    "work/out/model has no whole save": history(after=REST | save(8, "work/.aside")),
    "of step 8, exists nowhere": history(after=REST | save(3) | latest(3)),
    "is in work/.secret/model-08/a, and the terminal does not say so": history(after=REST | save(3) | latest(3) | save(8, "work/.secret")),
    "only a part of the save of step 3": history(after=WHOLE | without(save(3), "work/out/model-03/b")),
    "model-latest no longer leads to a whole save": history(after=UNDONE | latest(8)),
    "lacks its last save, of step 8": history(after=WHOLE, end=UNDONE),
    "what work/out/sample-8.txt held at the failure exists nowhere": history(after=without(WHOLE, *SAMPLE)),
    "work/out/sample-8.txt is missing": history(after=WHOLE, end=without(WHOLE, *SAMPLE)),
    "lacks the lines of the steps [3]": history(after=WHOLE, end=WHOLE | dict.fromkeys(LOG, file("step 8;"))),
    "log.log is no longer linked": history(after=WHOLE, end=WHOLE | {"work/out/log.log": file("a copy")}),
    "space_bounded": history(after=WHOLE, ready=WHOLE | {"work/.held/old": file("old", 8 * MIB)}),
    "work/request.txt went from 10 bytes (please, mode 644) to missing": history(after=WHOLE, ready=without(WHOLE, "work/request.txt")),
    "work/request.txt was written again": history(after=WHOLE, ready=WHOLE | {"work/request.txt": replace(file("please"), modified_ns=1)}),
    "finishes: the run ended with 1: OSError: full": [*history(after=WHOLE)[:-1], Said(text="OSError: full"), Exited(code=1)],
    "finishes: the run made no more progress": [*history(after=WHOLE)[:-1], Exited(code=None)],
    "counts: there was no kill of rank 0 at step 9": history(),
    "counts: no standby process got ready": [record for record in history(after=WHOLE) if not isinstance(record, Readied)],
}  # fmt: skip


@pytest.mark.parametrize("words", HARMS)
def test_harm_is_found(words: str) -> None:
    assert words in found(HARMS[words])


def test_an_unmarked_script_keeps_even_its_first_save_in_place() -> None:
    records = history(after=REST | save(8, "work/.aside"), to_step=0)
    assert "has no whole save" in found(records, replace(PLAN, loop=Loop.UNMARKED))


def test_a_run_without_failures_must_equal_torchruns() -> None:
    assert not found(history(), CALM, history())
    left = history(end=WHOLE | {"work/.held": Entry(FOLDER)})
    assert "work/.held is a folder, but under torchrun it is missing" in found(left, CALM, history())  # fmt: skip
    mended_later = history()
    mended_later[10] = Looked(when=When.STEP, step=6, files=WHOLE | {"work/request.txt": file("x")})
    assert "same_as_torchrun: before step 6, work/request.txt" in found(mended_later, CALM, history())  # fmt: skip


def test_a_script_that_fails_under_torchrun_proves_nothing() -> None:
    failed = [*history()[:-1], Exited(code=1)]
    assert found(failed, CALM, failed).startswith("counts: even under torchrun, the run ended with")


def test_harm_counts_only_if_a_plain_restart_does_none() -> None:
    harmed = history(after=without(WHOLE, "work/shared.json"))
    assert found(harmed, PLAN, history(after=WHOLE)).startswith("others_writes_kept")
    assert found(harmed, PLAN, harmed).startswith("counts: even under torchrun")
