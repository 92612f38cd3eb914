"""Generated training jobs run on real workers, and are held against a plain loop in one process.

``job`` lists what a job is made of and ``drawing`` draws one. ``layers``, ``stateful``, ``wrappers``, ``models``, ``data``,
``losses``, ``optimizers``, ``files``, ``seconds`` and ``program`` are its parts, in plain torch. ``plain`` trains them without DistroML, and ``adapter`` with it.
``trial`` compares the two, ``refusals`` says which errors are fair, and ``campaign`` tries many and shrinks those that fail.
``python -m tests.runtime.training.generated --seeds 2000 --jobs 2`` is a long run.
"""
