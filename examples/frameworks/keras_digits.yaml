name: keras-digits
framework: tensorflow
entrypoint: keras_digits:Digits
code: .
steps: 200
resources: {workers: 2}
hyperparameters: {batch_size: 64, lr: 0.01}
checkpointing: {every_n_steps: 50}
