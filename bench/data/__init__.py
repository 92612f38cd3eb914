"""``python -m bench data``: what reading registered datasets costs, beside litdata, Hugging Face datasets and others.

``reading``, ``fetching``, ``computing``, ``growth`` and ``large_index`` have the ``parts``; the last two run ``costs``.
``workload`` says how much they measure. ``samples`` are what all sides read. ``probe`` measures one of the ``loaders`` within
a process of its own, which ``sides`` starts. Those three run in the peers' environment too, so they import nothing of ours at
their top. ``bucket`` is S3.
"""
