"""Node configuration: raw ``settings``, parsed ``addresses``, and the validated result in ``checked``.

Cluster-wide configuration belongs in ``consensus``, and per-job options in ``spec``.
"""
