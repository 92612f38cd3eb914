# Trains for some minutes, so that there is time to stop a node.
name: digits
model: cnn
dataset: digits
resources: {workers: 3, min_workers: 1}
hyperparameters: {batch_size: 48, lr: 0.001, epochs: 500}
checkpointing: {store: "s3://checkpoints/default", every_n_steps: 500}
