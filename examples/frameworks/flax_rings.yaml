name: rings
framework: jax
entrypoint: flax_rings:Rings
code: .
resources: {workers: 2, min_workers: 1}
hyperparameters: {batch_size: 128, lr: 0.03}
steps: 200
checkpointing: {every_n_steps: 50}
