# jdml finetune --config configs/finetune-laptop.yaml --data conversations.jsonl
# Adapters for SmolLM2 on a CPU. Without --data it learns to write Python's docstrings.
out: runs/smollm2
model: HuggingFaceTB/SmolLM2-135M-Instruct
simulate: 1
rank: 8
steps: 30
seq-len: 256
