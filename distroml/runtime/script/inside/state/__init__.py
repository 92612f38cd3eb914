"""What the recovery modes share: a script's snapshots, loaders, variables and logs."""
