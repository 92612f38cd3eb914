"""The ``distroml replay`` process, which reruns and inspects a job's steps on a single rank without a node."""
