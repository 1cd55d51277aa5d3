# jdml train --config configs/laptop.yaml
# A byte-level model on Python's standard library; four simulated workers take local steps.
out: runs/laptop
simulate: 4
mesh: {data: 4, model: 1}
method: local
every: 10
codec: int8
steps: 200
batch: 32
seq-len: 128
