"""``python -m bench strategies``: the costs and savings of sharding and compression, against torch and torchft.

``costs``, ``kills``, ``link`` and ``gpt`` implement the ``parts``, and ``workload`` defines what they train. ``probe``
measures inside a rank: through ``adapter`` for DistroML, and through ``torch_process`` for torch. ``torchrun_fsdp`` is
the baseline that rolls back to a checkpoint.
"""
