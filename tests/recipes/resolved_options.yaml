finetune:
- run: runs/fine_tune, 30 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=4 best=False codec=none dtype=float32 early_stopping=0 eval_every=8 remat=dots
    save_every=10
  shown: codec schedule.peak
finetune --data few.jsonl:
- run: runs/fine_tune, 30 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=4 best=False codec=none dtype=float32 early_stopping=0 eval_batches=8 eval_every=16
    holdout=0.0 holdout_from=random remat=dots save_every=10 seq_len=96
  shown: batch codec holdout schedule.peak seq_len steps
finetune --data few.jsonl --best:
- run: runs/fine_tune, 30 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=4 codec=none dtype=float32 early_stopping=2 eval_batches=1 eval_every=3 holdout_from=random
    remat=dots save_every=10 seq_len=96
  shown: batch codec early_stopping holdout schedule.peak seq_len steps
finetune --data many.jsonl:
- run: runs/fine_tune, 120 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=16 best=True codec=none dtype=float32 early_stopping=5 eval_batches=3 eval_every=12
    holdout_from=random remat=dots save_every=10 schedule.warmup_steps=6 seq_len=96 steps=120
  shown: batch best codec early_stopping holdout schedule.peak schedule.warmup_steps seq_len
    steps
finetune --data many.jsonl some.jsonl:
- run: runs/fine_tune, 120 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=16 best=True codec=none dtype=float32 early_stopping=6 eval_every=12 holdout_from=random
    mix=(1140.0, 190.0) remat=dots save_every=10 schedule.warmup_steps=6 seq_len=96 steps=120
  shown: batch best codec early_stopping holdout mix schedule.peak schedule.warmup_steps seq_len
    steps
finetune --data few.jsonl some.jsonl --mix 1 3:
- run: runs/fine_tune, 120 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=4 best=True codec=none dtype=float32 early_stopping=3 eval_batches=3 eval_every=12
    holdout_from=random remat=dots save_every=10 schedule.warmup_steps=6 seq_len=96 steps=120
  shown: batch best codec early_stopping holdout schedule.peak schedule.warmup_steps seq_len
    steps
finetune --data short.txt --long split --seq-len 64:
- run: runs/fine_tune, 48 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=4 best=False codec=none dtype=float32 early_stopping=0 eval_batches=16 eval_every=32
    holdout=0.0 holdout_from=random remat=dots save_every=10 steps=48
  shown: batch codec holdout schedule.peak steps
finetune --data some.jsonl:
- run: runs/fine_tune, 99 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=4 best=True codec=none dtype=float32 early_stopping=4 eval_batches=2 eval_every=10
    holdout_from=random remat=dots save_every=10 seq_len=96 steps=99
  shown: batch best codec early_stopping holdout schedule.peak seq_len steps
finetune --data some.jsonl --epochs 2:
- run: runs/fine_tune, 66 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=4 best=True codec=none dtype=float32 early_stopping=0 eval_batches=2 eval_every=7
    holdout_from=random remat=dots save_every=10 seq_len=96
  shown: batch best codec holdout schedule.peak seq_len
finetune --data some.jsonl --steps 30:
- run: runs/fine_tune, 30 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=4 best=True codec=none dtype=float32 early_stopping=0 eval_batches=2 eval_every=8
    holdout_from=random remat=dots save_every=10 seq_len=96
  shown: batch best codec holdout schedule.peak seq_len
finetune --data some.jsonl --batch 16 --accumulate 2:
- run: runs/fine_tune, 30 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: best=True codec=none dtype=float32 early_stopping=3 eval_batches=1 eval_every=3 holdout_from=random
    remat=dots save_every=10 seq_len=96
  shown: best codec early_stopping holdout schedule.peak seq_len steps
finetune --data some.jsonl --rank 0 --mesh.fsdp 2:
- run: runs/fine_tune, 99 steps, seed 0, 4 cpu devices as data=2 × fsdp=2 × model=1
  changed: batch=4 best=True codec=none dtype=float32 early_stopping=4 eval_batches=2 eval_every=10
    holdout_from=random remat=dots save_every=10 schedule.peak=0.0001 seq_len=96 steps=99
  shown: batch best codec early_stopping holdout schedule.peak seq_len steps
finetune --data some.jsonl --frozen-dtype nf4:
- run: runs/fine_tune, 99 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=4 best=True codec=none dtype=float32 early_stopping=4 eval_batches=2 eval_every=10
    holdout_from=random remat=full save_every=10 seq_len=96 steps=99
  shown: batch best codec early_stopping holdout schedule.peak seq_len steps
finetune --data some.jsonl --dtype float16 --lr 1e-3:
- run: runs/fine_tune, 99 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=4 best=True codec=none early_stopping=4 eval_batches=2 eval_every=10 holdout_from=random
    remat=dots save_every=10 seq_len=96 steps=99
  shown: batch best codec early_stopping holdout seq_len steps
finetune --data some.jsonl --holdout 0:
- run: runs/fine_tune, 60 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=4 best=False codec=none dtype=float32 early_stopping=0 eval_batches=41 eval_every=82
    holdout_from=random remat=dots save_every=10 seq_len=96 steps=60
  shown: batch codec schedule.peak seq_len steps
finetune --data some.jsonl --holdout-from end:
- run: runs/fine_tune, 101 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=4 best=True codec=none dtype=float32 early_stopping=4 eval_batches=2 eval_every=11
    remat=dots save_every=10 schedule.warmup_steps=5 seq_len=96 steps=101
  shown: batch best codec early_stopping schedule.peak schedule.warmup_steps seq_len steps
finetune --data some.jsonl --validation few.jsonl:
- run: runs/fine_tune, 105 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=4 best=True codec=none dtype=float32 early_stopping=4 eval_batches=8 eval_every=11
    remat=dots save_every=10 schedule.warmup_steps=5 seq_len=96 steps=105
  shown: batch best codec early_stopping schedule.peak schedule.warmup_steps seq_len steps
finetune --data some.jsonl --eval-every 0:
- run: runs/fine_tune, 60 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=4 best=False codec=none dtype=float32 early_stopping=0 eval_batches=2 holdout_from=random
    remat=dots save_every=10 seq_len=96 steps=60
  shown: batch codec holdout schedule.peak seq_len steps
finetune --data some.jsonl --method diloco:
- run: runs/fine_tune, 100 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=4 best=True codec=none dtype=float32 early_stopping=4 eval_batches=2 eval_every=10
    holdout_from=random outer_momentum=0.67 outer_rate=1.0 outer_warmup=70 remat=dots save_every=10
    schedule.warmup_steps=5 seq_len=96 steps=100
  shown: batch best codec early_stopping holdout outer_momentum outer_rate outer_warmup schedule.peak
    schedule.warmup_steps seq_len steps
finetune --data some.jsonl --codec auto --mesh.model 0:
- run: runs/fine_tune, 99 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=4 best=True codec=none dtype=float32 early_stopping=4 eval_batches=2 eval_every=10
    holdout_from=random remat=dots save_every=10 seq_len=96 steps=99
  shown: batch best codec early_stopping holdout schedule.peak seq_len steps
finetune --data some.jsonl --mesh.stage 2:
- run: runs/fine_tune, 99 steps, seed 0, 4 cpu devices as data=2 × stage=2 × fsdp=1 × model=1
    (1f1b, 2 micro-batches)
  changed: batch=4 best=True codec=none dtype=float32 early_stopping=4 eval_batches=2 eval_every=10
    holdout_from=random remat=dots save_every=10 seq_len=96 steps=99
  shown: batch best codec early_stopping holdout schedule.peak seq_len steps
finetune --data some.jsonl --mesh.seq 2:
- run: runs/fine_tune, 99 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × seq=2 × model=1
    (ring attention)
  changed: batch=4 best=True codec=none dtype=float32 early_stopping=4 eval_batches=2 eval_every=10
    holdout_from=random remat=dots save_every=10 seq_len=96 steps=99
  shown: batch best codec early_stopping holdout schedule.peak seq_len steps
finetune --data some.jsonl --batch 32 --mesh.memory 0.002:
- run: runs/fine_tune, 30 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: best=True codec=none dtype=float32 early_stopping=2 eval_batches=1 eval_every=3 holdout_from=random
    remat=dots save_every=10 seq_len=96
  shown: best codec early_stopping holdout schedule.peak seq_len steps
finetune --data some.jsonl --islands.store new --islands.name a:
- run: runs/fine_tune, 60 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=4 best=False codec=none dtype=float32 early_stopping=0 eval_batches=2 eval_every=8
    holdout_from=random remat=dots save_every=10 seq_len=96 steps=60
  shown: batch codec holdout islands.every islands.rule schedule.peak seq_len steps
finetune --data some.jsonl --islands.store new --islands.name a --epochs 1 --islands.rule sparse:
- run: runs/fine_tune, 35 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=4 best=False codec=none dtype=float32 early_stopping=0 eval_batches=2 eval_every=8
    holdout_from=random islands.outer_rate=1.0 remat=dots save_every=10 seq_len=96
  shown: batch codec holdout islands.every islands.outer_rate schedule.peak seq_len
finetune --data some.jsonl --islands.store sparse --islands.name z:
- run: runs/fine_tune, 6 steps, seed 180162637, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: batch=4 best=False codec=none dtype=float32 early_stopping=0 eval_batches=2 eval_every=4
    holdout_from=random islands.density=0.03125 islands.every=2 islands.outer_rate=1.0 islands.rule=sparse
    remat=dots save_every=10 schedule.warmup_steps=3 seq_len=96 steps=6
  shown: batch codec holdout islands.density islands.every islands.outer_rate islands.rule schedule.peak
    schedule.warmup_steps seq_len steps
finetune --data some.jsonl --privacy.epsilon 8:
- run: runs/fine_tune, 30 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: accumulate=4 batch=64 best=False codec=none dtype=float32 early_stopping=0 eval_batches=1
    eval_every=4 holdout_from=random privacy.clip_norm=0.1 privacy.delta=1e-05 remat=dots samples=0
    save_every=1 seq_len=96
  shown: batch codec privacy.clip_norm privacy.delta samples save_every schedule.peak seq_len
    steps
finetune --data some.jsonl --privacy.epsilon 8 --islands.store new --islands.name a:
- run: runs/fine_tune, 30 steps, seed 0, 4 cpu devices as data=4 × fsdp=1 × model=1
  changed: accumulate=4 batch=64 best=False codec=none dtype=float32 early_stopping=0 eval_batches=1
    eval_every=4 holdout_from=random privacy.clip_norm=0.1 privacy.delta=1e-05 remat=dots samples=0
    save_every=1 seq_len=96
  shown: batch codec islands.every islands.rule privacy.clip_norm privacy.delta samples save_every
    schedule.peak seq_len steps
train:
- run: runs/train_lm/exact, 200 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=32 best=False codec=none early_stopping=0 eval_every=50 save_every=50
  shown: codec schedule.peak
train --compare:
- run: runs/train_lm/int8-256-ef, 200 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=8 best=False early_stopping=0 eval_every=50 save_every=50 schedule.peak=0.0033
  shown: batch schedule.peak
- run: runs/train_lm/exact, 200 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=8 best=False codec=none compare=False early_stopping=0 eval_every=50 save_every=50
    schedule.peak=0.0033
  shown: batch schedule.peak
train --data tiny.txt:
- run: runs/train_lm/exact, 200 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=6 best=False codec=none early_stopping=0 eval_every=50 holdout=0.0 save_every=50
    schedule.peak=0.0031
  shown: batch codec holdout schedule.peak steps
train --data short.txt:
- run: runs/train_lm/exact, 200 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=28 best=True codec=none early_stopping=2 eval_every=10 save_every=50
  shown: batch best codec early_stopping schedule.peak steps
train --data some.jsonl --tokenizer base:
- run: runs/train_lm/exact, 200 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=32 best=True codec=none early_stopping=2 eval_every=10 holdout_from=random
    model.vocab_size=257 save_every=50
  shown: best codec early_stopping holdout schedule.peak steps
train --data some.jsonl --published base:
- run: runs/train_lm/exact, 200 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=32 best=True codec=none early_stopping=2 eval_every=10 holdout_from=random
    save_every=50 schedule.peak=0.0078
  shown: best codec early_stopping holdout schedule.peak steps
train --data some.jsonl --tokenizer base --privacy.epsilon 8:
- run: runs/train_lm/exact, 30 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: accumulate=4 batch=64 best=False codec=none early_stopping=0 eval_every=50 holdout_from=random
    model.vocab_size=257 privacy.clip_norm=0.1 privacy.delta=1e-05 save_every=1 steps=30
  shown: batch codec privacy.clip_norm privacy.delta save_every schedule.peak steps
train --data long.txt:
- run: runs/train_lm/exact, 463 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=32 best=True codec=none early_stopping=0 eval_every=50 save_every=50 schedule.warmup_steps=23
    steps=463
  shown: batch best codec schedule.peak schedule.warmup_steps steps
train --data long.txt --epochs 20:
- run: runs/train_lm/exact, 2300 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=128 best=True codec=none early_stopping=0 eval_every=115 save_every=115 schedule.warmup_steps=115
  shown: batch best codec schedule.peak schedule.warmup_steps
train --data long.txt --steps 5000:
- run: runs/train_lm/exact, 5000 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=32 best=True codec=none early_stopping=0 eval_every=250 save_every=250 schedule.warmup_steps=250
  shown: best codec schedule.peak schedule.warmup_steps
train --data long.txt --best --validation short.txt:
- run: runs/train_lm/exact, 488 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=32 codec=none early_stopping=0 eval_every=50 save_every=50 schedule.warmup_steps=24
    steps=488
  shown: batch codec schedule.peak schedule.warmup_steps steps
train --data long.txt --codec none:
- run: runs/train_lm/exact, 463 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=32 best=True early_stopping=0 eval_every=50 save_every=50 schedule.warmup_steps=23
    steps=463
  shown: batch best schedule.peak schedule.warmup_steps steps
train --data long.txt --codec power_sgd --rank 2:
- run: runs/train_lm/power_sgd-2, 463 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=32 best=True early_stopping=0 eval_every=50 save_every=50 schedule.warmup_steps=23
    steps=463
  shown: batch best schedule.peak schedule.warmup_steps steps
train --data long.txt --method local --every 2:
- run: runs/train_lm/local-2, 464 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=32 best=True codec=none early_stopping=0 eval_every=50 outer_rate=1.41 save_every=50
    schedule.warmup_steps=23 steps=464
  shown: batch best codec outer_rate schedule.peak schedule.warmup_steps steps
train --data long.txt --method sparse:
- run: runs/train_lm/sparse-10, 470 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=32 best=True early_stopping=0 eval_every=50 save_every=50 schedule.warmup_steps=23
    steps=470
  shown: batch best schedule.peak schedule.warmup_steps steps
train --data long.txt --model.embed-dim 256:
- run: runs/train_lm/exact, 231 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=64 best=True codec=none early_stopping=0 eval_every=50 save_every=50 schedule.peak=0.002
    schedule.warmup_steps=11 steps=231
  shown: batch best codec schedule.peak schedule.warmup_steps steps
train --data long.txt --preset gpt2-small:
- run: runs/train_lm/exact, 200 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=256 best=True codec=none early_stopping=3 eval_every=20 model.vocab_size=256
    save_every=50 schedule.peak=0.00065
  shown: batch best codec early_stopping schedule.peak steps
train --data long.txt --mesh.auto:
- run: runs/train_lm/exact, 463 steps, seed 0, 4 cpu devices as data=1 × fsdp=4 × model=1 (chosen
    by the planner)
  changed: batch=32 best=True codec=none early_stopping=0 eval_every=50 save_every=50 schedule.warmup_steps=23
    steps=463
  shown: batch best codec schedule.peak schedule.warmup_steps steps
train --data long.txt --mesh.fsdp 2 --zero 1:
- run: runs/train_lm/exact, 463 steps, seed 0, 4 cpu devices as data=1 × fsdp=2 × model=2 (ZeRO-1)
  changed: batch=32 best=True codec=none early_stopping=0 eval_every=50 save_every=50 schedule.warmup_steps=23
    steps=463
  shown: batch best codec schedule.peak schedule.warmup_steps steps
train --data long.txt --out old:
- run: old/int8-256-ef, 300 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=8 best=False early_stopping=0 eval_every=50 save_every=50 seq_len=32 steps=300
  shown: batch schedule.peak schedule.warmup_steps seq_len steps
train --data long.txt --islands.store new --islands.name a:
- run: runs/train_lm/exact, 463 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=32 best=False codec=none early_stopping=0 eval_every=50 save_every=50 schedule.warmup_steps=23
    steps=463
  shown: batch codec islands.every islands.rule schedule.peak schedule.warmup_steps steps
train --data long.txt --islands.store new --islands.name a --islands.every auto --islands.delay 2:
- run: runs/train_lm/exact, 463 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=32 best=False codec=none early_stopping=0 eval_every=50 islands.every=30 save_every=50
    schedule.warmup_steps=23 steps=463
  shown: batch codec islands.every islands.rule schedule.peak schedule.warmup_steps steps
train --data long.txt --islands.store new --islands.name a --islands.rule auto --optimizer sgd:
- run: runs/train_lm/exact, 463 steps, seed 0, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=32 best=False codec=none early_stopping=0 eval_every=50 islands.rule=local
    save_every=50 schedule.warmup_steps=23 steps=463
  shown: batch codec islands.every islands.rule schedule.peak schedule.warmup_steps steps
train --data long.txt --islands.store sparse --islands.name z --epochs 1:
- run: runs/train_lm/exact, 6 steps, seed 180162637, 4 cpu devices as data=2 × fsdp=1 × model=2
  changed: batch=32 best=False codec=none early_stopping=0 eval_every=50 islands.density=0.03125
    islands.every=2 islands.outer_rate=1.0 islands.rule=sparse save_every=50 schedule.warmup_steps=3
  shown: batch codec islands.density islands.every islands.outer_rate islands.rule schedule.peak
    schedule.warmup_steps
