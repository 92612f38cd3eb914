"""The scripts that ``bench gpus`` runs on hollow GPUs. They train until they are killed."""
