"""The torch-free part of ``distroml replay``.

This package downloads a job's inputs and starts the process that recomputes its steps.
"""
