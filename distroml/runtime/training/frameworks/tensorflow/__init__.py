"""``framework: tensorflow``: a compiled Keras 3 model as an engine for the bridge of ``arrays``, and its export."""
