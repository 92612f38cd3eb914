"""The programs that run on the hosts: the training scripts, and the mocks of their GPUs."""
