"""``python -m bench data``: the cost of reading datasets, compared with litdata, Hugging Face datasets and others.

``reading``, ``fetching``, ``computing``, ``growth`` and ``large_index`` implement the ``parts``, and the last two run
``costs``. ``workload`` defines the sizes, and ``bucket`` provides S3. ``sides`` starts ``probe``, which measures one of
the ``loaders`` on the ``samples`` in a separate process. Those three modules also run in the baselines' environment, so
they must not import DistroML at module level.
"""
