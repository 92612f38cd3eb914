"""The one directory that is put on a script's ``PYTHONPATH``. It has nothing but ``sitecustomize``, which Python imports."""
