"""Measures the processor time that saving every 100 steps adds to the main job."""

import statistics
import tempfile
import time
from typing import Any

import jax
from flax import nnx

EVERY = 100


def measure(num_steps: int = 10, num_saves: int = 5) -> dict[str, Any]:
    """Medians over single steps and saves, with the default options of the main job.

    Processor time includes background threads and excludes other programs.
    """
    from jdml.models import Transformer
    from jdml.recipes.layout.devices import start_devices
    from jdml.recipes.layout.layout import choose_layout
    from jdml.recipes.methods import build_optimizer
    from jdml.recipes.pretrain import PretrainOptions
    from jdml.sharding import init
    from jdml.text import Batches, read_corpus

    config = PretrainOptions()
    jax.config.update("jax_platforms", "cpu")
    start_devices(config)
    sizes = config.usual_batch, config.seq_len
    layout = choose_layout(config, config.model, *sizes)
    batches = Batches(read_corpus(), *sizes, sharding=layout.batch_sharding)
    model = init(lambda: Transformer(config.model, rngs=nnx.Rngs(0)), layout.mesh, layout.rules)
    tx = build_optimizer(config, config.steps, layout.workers, layout.num_workers)
    first = next(batches)
    trainer = layout.trainer(layout.program(model), tx, first, key=config.seed)
    jax.block_until_ready(trainer.step(first))

    steps, saves = [], []
    for _ in range(num_steps):
        began = time.process_time()
        jax.block_until_ready(trainer.step(next(batches)))
        steps.append(time.process_time() - began)
    with tempfile.TemporaryDirectory() as folder:
        trainer.save(folder)
        for _ in range(num_saves):
            jax.block_until_ready(trainer.step(next(batches)))
            began = time.process_time()
            trainer.save(folder)
            saves.append(time.process_time() - began)
    one_step, one_save = statistics.median(steps), statistics.median(saves)
    return {
        "step": round(one_step, 3),
        "save": round(one_save, 3),
        "share": round(one_save / (EVERY * one_step), 5),
    }
