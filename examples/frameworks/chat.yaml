# distroml dataset add chats chats.jsonl
# distroml submit examples/frameworks/chat.yaml --follow
# distroml checkpoint export chat -o trained
name: chat
framework: huggingface
dataset: chats
resources: {workers: 2}
distributed: {strategy: fsdp}
huggingface:
  model: HuggingFaceTB/SmolLM2-135M-Instruct
  args:
    assistant_only_loss: true
    per_device_train_batch_size: 2
    learning_rate: 1e-4
