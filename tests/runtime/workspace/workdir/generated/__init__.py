"""Generated scripts are killed and restarted, in DistroML and on one plain disk.

``recipes`` draws how a script saves, ``source`` writes it, ``probe`` runs inside it, ``trial`` kills and restarts it,
and ``oracle`` and ``exclusions`` judge. ``python -m tests.runtime.workspace.workdir.generated --seeds 500`` is a long run.
"""
