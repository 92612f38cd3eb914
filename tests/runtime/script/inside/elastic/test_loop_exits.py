"""Only a loop that plainly runs to its end counts as one."""

import runpy
import sys

import pytest

from distroml.runtime.script.inside.elastic.loop_exits import may_leave_early


@pytest.mark.parametrize(
    ("loop", "expected"),
    [
        ("for step in steps():\n  if step: continue\n return", False),
        ("for _ in enumerate(\n  steps()\n ):\n  pass", False),
        ("for step in steps():\n  if step: break", True),
        ("for step in steps():\n  with step: return", True),
        ("for step in steps():\n  raise SystemExit", True),
        ("for step in steps():\n  sys.exit()", True),
        ("for step in steps():\n  yield step", True),
        ("for _ in zip('a', steps()):\n  pass", True),
        ("try:\n  for _ in steps(): pass\n except KeyboardInterrupt: pass", True),
        ("try:\n  for _ in steps(): pass\n finally: pass", False),
        ("import contextlib\n with contextlib.suppress():\n  for _ in steps(): pass", True),
        ("for _ in 'a':\n  kept = steps()", True),
        ("exec('for step in steps():\\n pass')", True),
    ],
)
def test_ways_out_of_a_loop(tmp_path, loop, expected):
    found = []

    def steps():
        found.append(may_leave_early(sys._getframe(1)))
        return []

    (script := tmp_path / "train.py").write_text(f"def main():\n {loop}\nlist(main() or ())\n")
    runpy.run_path(str(script), {"steps": steps})
    assert found == [expected]
