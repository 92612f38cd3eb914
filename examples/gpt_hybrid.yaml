# Two stages, each computed in two slices.
name: gpt-hybrid
entrypoint: examples.gpt:GPTAdapter
distributed: {strategy: hybrid, mesh: {pipeline: 2, tensor: 2}}
resources: {workers: 4, min_workers: 2}
hyperparameters: {batch_size: 32, lr: 0.002, optimizer: adamw, clip_norm: 1.0}
steps: 200
checkpointing: {every_n_steps: 100}
