# jdml finetune --config configs/finetune-islands.yaml --data mine.jsonl --islands.name home
# Run it on every machine, each with its own name and data. They need to share only the store.
out: runs/island
model: HuggingFaceTB/SmolLM2-135M-Instruct
simulate: 1
steps: 300
islands:
  store: runs/store  # a shared folder, s3://bucket/prefix or gs://bucket/prefix
  every: 30
  min: 2
