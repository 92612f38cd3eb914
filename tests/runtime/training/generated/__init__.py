"""Generates training jobs, runs them on real workers, and judges them by the oracles below.

``job`` lists what a job is made of and ``drawing`` draws one. ``layers``, ``stateful``, ``wrappers``, ``models``, ``data``,
``losses``, ``optimizers``, ``files``, ``seconds``, ``memories`` and ``program`` are its parts, in plain torch. ``spellings`` and
``packaging`` vary how it is written and installed. ``plain`` trains it without DistroML, and ``runner`` with it, through ``adapter``.

``trial`` has the oracles. ``comparison`` finds differences, ``fallbacks`` says which of them a warning accounts for, and ``refusals``
says which errors are fair. ``campaign`` tries many jobs and shrinks those that fail.
``python -m tests.runtime.training.generated --seeds 2000 --jobs 2`` is a long run.

The first three oracles check every job, and the seed chooses among the others:

- Plain loop: the job matches a loop in one process, or a warning names the variable that differs.
- Refusals: an error names a component that the job has, and ``data_parallel`` rejects nothing that DDP runs.
- Earlier releases: if the job is rejected or needs a warning, they do not match the plain loop either.
- Arithmetic: with a release's arithmetic version, the result is bitwise identical to that release's.
- Spelling: the result is the same however the code is written or installed, or a warning names the variable.
- Checks off: health checks do not change the result.
- Recovery: a kill or fewer ranks do not change the result, unless the job's protection has named the variable.

A failing job is shrunk, and printed with the ``--job`` option that reproduces it. A new component changes the jobs that
existing seeds produce. A new reason for rejecting a job needs a line in ``refusals``.
"""
