"""Support for a working directory owned by the user (the node's ``script_dir``), as with ``distroml-run``.

Such a directory may be huge, read-only, or shared with other hosts and jobs. Unlike a run's own directory
(``workdir``), it is never scanned, replicated or rolled back. All information about it comes from journals that the
script's processes write.
"""
