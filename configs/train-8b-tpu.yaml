# jdml train --config configs/train-8b-tpu.yaml --data tokens.npy --out gs://bucket/llama-8b
# The shape of Llama 3 8B on a slice of 64 TPU v5e; run it on every host. Each further slice
# becomes another worker, and needs 64 more rows in the batch.
preset: llama3-8b
model: {dtype: bfloat16, remat: full}
mesh: {data: -1, fsdp: 64, model: 1}
steps: 100000
batch: 64
seq-len: 4096
schedule: {peak: 3e-4, warmup-steps: 2000, final-fraction: 0.1}
eval-every: 1000
save-every: 1000
sample-tokens: 0
