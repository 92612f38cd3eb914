do_train: true
finetuning_type: lora
lora_target: c_attn
lora_dropout: 0.1
disable_gradient_checkpointing: true

dataset: train
eval_dataset: test
template: default

output_dir: out
overwrite_output_dir: true
report_to: tensorboard
disable_tqdm: true
logging_steps: 1

use_cpu: true
per_device_train_batch_size: 2
per_device_eval_batch_size: 2
learning_rate: 1.0e-4
eval_strategy: steps
