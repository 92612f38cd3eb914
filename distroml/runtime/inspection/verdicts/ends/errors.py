"""Verdicts on ranks that raised an exception, or exited by themselves."""

from __future__ import annotations

import re
from typing import Final

from distroml.model.jobs.evidence.causes import CAUSES, CauseCode
from distroml.model.reports import MISCONFIGURED_EXIT
from distroml.runtime.inspection.verdicts.ends.end import MAX_QUOTED_CHARACTERS, End
from distroml.runtime.inspection.verdicts.ends.tracebacks import Error, brief, own_place, quoted
from distroml.runtime.inspection.verdicts.verdict import Verdict, VerdictKind

MAX_HEADLINE_CHARACTERS: Final = 110
_USAGE_ERROR: Final = re.compile(r"^\S+(?: \S+)*?: error: (.*)", re.MULTILINE)
_CONTROL_FLOW: Final = ("StopIteration", "Empty", "GeneratorExit")
"""Exceptions that programs handle as a matter of course, and that therefore explain no later one."""
_LAUNCHER_ADVICE: Final = {
    r"ModuleNotFoundError": "Install the package for the Python that runs the script on {host}, or add the module's folder to PYTHONPATH.",
    r"FileNotFoundError.*: '/": "Check that the file exists on {host}.",
    r"FileNotFoundError": "Check that the file exists on {host}. A relative path starts where distroml-run was started.",
    r".*(EADDRINUSE|[Aa]ddress already in use)": "Another process on {host} uses that port. End it, or choose another port.",
}
"""Advice under ``distroml-run``, by a pattern for the start of the error. A submitted job's error has its own."""
_EXIT_ADVICE: Final = {
    MISCONFIGURED_EXIT: "Code 78 says that the script's settings are wrong, and that a restart would not help.",
    126: "A shell exits with 126 if a command is not executable.",
    127: "A shell exits with 127 if it does not find a command.",
}


def exception(end: End) -> Verdict | None:
    """Return the verdict on a rank that raised an exception, or None if it raised none."""
    errors = [error for error in end.errors[:-1] if not error.headline.startswith(_CONTROL_FLOW)]
    errors += end.errors[-1:]
    if not errors:
        return None
    first, last = errors[0], errors[-1]
    headline = brief(first.headline, MAX_HEADLINE_CHARACTERS)
    frames = first.frames if own_place(first.frames) else end.frames
    where = own_place(frames)
    is_of_loader = first.is_original and "DataLoader worker" in end.text
    summary = f"{end.all_who} raised {headline}"
    if is_of_loader:
        summary += f" (in a DataLoader worker{where})"
    elif where:
        summary += f" ({where.removeprefix(' at ')})"
    evidence = quoted(frames)
    if len(first.lines) > 1 or headline.endswith("[...]"):
        evidence.append(f"Its message: {brief(first.text, MAX_QUOTED_CHARACTERS)}")
    if last is not first and not first.is_original:
        summary += f", and then {last.headline.partition(':')[0]}"
        evidence.append(f"While it handled that error: {brief(last.text, MAX_QUOTED_CHARACTERS)}")
        evidence += quoted(last.frames, 1)
    if end.exit_frames:
        code = end.ending.raised.exit_code if end.ending.raised else None
        evidence.append(
            f"Because of that error, sys.exit({code}) was called{own_place(end.exit_frames)}."
        )
    if end.cause.code is CauseCode.OWN_ERROR_AGAIN:
        evidence.append("The same error came before the last restart.")
    advice = _advice(end, last)
    return end.verdict(VerdictKind.EXCEPTION, summary, evidence, advice, is_shared=True)


def _advice(end: End, error: Error) -> str:
    if end.setting.is_launched:
        hosts = ", ".join(end.setting.hosts([end.rank]))
        found = (
            text for start, text in _LAUNCHER_ADVICE.items() if re.match(start, error.headline)
        )
        return next(found, "").format(host=f"host {hosts}")
    _, has_advice, advice = (end.cause.error or "").partition(f"{error.text}. ")
    return f"{advice}." if has_advice else ""


def early_exit(end: End) -> Verdict | None:
    """Return the verdict on a rank that exited with code 0 while the others needed it, or None."""
    if end.cause.code is not CauseCode.LEFT_EARLY:
        return None
    where = own_place(end.exit_frames)
    return end.verdict(
        VerdictKind.EXIT,
        f"{end.who} exited with code 0{where} while the other ranks still needed it",
        quoted(end.exit_frames),
        CAUSES[CauseCode.LEFT_EARLY].advice,
    )


def exit_code(end: End) -> Verdict | None:
    """Return the verdict on a rank that exited with a code of its own and no exception, or None."""
    code = end.cause.exit_code
    if code is None or not (end.cause.error or "").startswith("exited with code"):
        return None
    printed = (end.cause.error or "").partition(" after it printed: ")[2]
    words = end.ending.last_words or ((printed,) if printed else ())
    if code == 2 and (usage := _USAGE_ERROR.search("\n".join(words))):
        return end.verdict(
            VerdictKind.EXIT,
            f"{end.all_who} rejected the script's arguments: {brief(usage[1], MAX_HEADLINE_CHARACTERS)}",
            quoted([frame for frame in end.exit_frames if frame.is_own], 1),
            "Correct the arguments that follow the script's name.",
            is_shared=True,
        )
    summary = f"{end.all_who} exited with code {code}{own_place(end.exit_frames)}"
    evidence = quoted(end.exit_frames)
    if words:
        summary += f" after it printed: {brief(words[-1], MAX_HEADLINE_CHARACTERS)}"
    if len(words) > 1:
        evidence += ["Its last output:", *(f"  {line}" for line in words)]
    advice = _EXIT_ADVICE.get(code, "")
    if not (advice or end.exit_frames):
        advice = (
            "No exception is known. Look for what exits with this code, in the script or a library."
        )
    return end.verdict(VerdictKind.EXIT, summary, evidence, advice, is_shared=True)
