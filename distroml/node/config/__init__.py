"""Node configuration: raw ``settings``, parsed ``addresses``, and the validated result in ``checked``.

Cluster-wide configuration belongs in ``consensus``, and per-job options in ``spec``.

A new field of ``NodeSettings`` becomes a flag, an environment variable and a TOML key. Validate combinations in
``checked.resolve``, and list a path in ``sources._PATHS``. The default must preserve the previous behavior. Settings
can differ between nodes, so anything that must be identical on all of them belongs in the log instead.
"""
