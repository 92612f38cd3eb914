apiVersion: distroml.io/v1alpha1
kind: TrainingJob
metadata:
  name: digits
spec:
  model: cnn
  dataset: digits
  steps: 2000
  resources: {workers: 4, min_workers: 2}
  checkpointing: {every_n_steps: 200}
