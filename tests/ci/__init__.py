"""Chooses and runs the tests that fit into the rest of a build, after ``make test`` and ``make check``.

`required` lists the tests of every build. `changes` asks git what has changed since each test last passed, and
`relevance` how close that is to the test. `planning` orders the tests, `scheduling` decides what starts next, `running`
does it, and `summary` says what was left out. Durations and passes come from `tests.suite.record`.
"""
