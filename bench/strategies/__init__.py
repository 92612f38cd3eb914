"""``python -m bench strategies``: what sharding and compression cost and save, beside torch's own and torchft.

``costs``, ``kills``, ``link`` and ``gpt`` are the ``parts``, and ``workload`` is what they train. ``probe`` measures within a rank: in
ours through ``adapter``, in torch's through ``torch_process``. ``torchrun_fsdp`` is the peer that goes back to a checkpoint.
"""
