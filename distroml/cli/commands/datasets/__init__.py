"""``distroml dataset``: its subcommands, and how datasets, tasks and samples are printed."""
