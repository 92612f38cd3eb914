# Each worker has a part of every layer, and gathers a layer when it needs it.
name: gpt-fsdp
entrypoint: examples.gpt:GPTAdapter
distributed: {strategy: fsdp}
resources: {workers: 4, min_workers: 2}
hyperparameters: {batch_size: 32, lr: 0.002, optimizer: adamw, clip_norm: 1.0}
steps: 200
checkpointing: {every_n_steps: 100}
