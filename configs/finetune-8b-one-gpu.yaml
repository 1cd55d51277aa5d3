# jdml finetune --config configs/finetune-8b-one-gpu.yaml --data conversations.jsonl
# Adapters on 4-bit weights (QLoRA), for a GPU with 24 GB. The model needs a Hugging Face token.
out: runs/llama-8b-adapters
model: meta-llama/Llama-3.1-8B-Instruct
frozen-dtype: nf4
rank: 16
epochs: 1
batch: 8
accumulate: 8
seq-len: 2048
schedule: {peak: 2e-4, warmup-steps: 10}
save-every: 50
