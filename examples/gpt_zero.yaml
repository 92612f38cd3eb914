# Each worker has the whole model and a part of the optimizer's state.
name: gpt-zero
entrypoint: examples.gpt:GPTAdapter
distributed: {strategy: zero}
resources: {workers: 4, min_workers: 2}
hyperparameters: {batch_size: 32, lr: 0.002, optimizer: adamw, clip_norm: 1.0}
steps: 200
checkpointing: {every_n_steps: 100}
