"""Two processes whose programs differ; ``test_processes.py`` starts it.

On GPUs, the compiler would wait a day in such a program. Here each process notes what it compiles.
"""

import contextlib
import functools
import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax._src import compiler
from rich.console import Console

import jdml
from jdml.compiler import xla_options as compiler_options
from jdml.compiler.costs.compiled import program
from jdml.runtime.messages import all_gather

ME = jdml.initialize().process_id
BATCH = np.ones((2048, 16), np.float32)
TIGHT = 4e6  # a step of one layer obviously fits, and one of eight layers does not
COMPILED = []


def noting(compile, backend, module, options, callbacks, devices, *args, **keywords):
    if len(devices) > 1:
        COMPILED.append(str(module))
    return compile(backend, module, options, callbacks, devices, *args, **keywords)


compiler.compile_or_get_cached = functools.partial(noting, compiler.compile_or_get_cached)


def make(layers=8, scale=1.0, width=128, memory=TIGHT, **options):
    def create():
        return jnp.full((16, width), 0.01), jnp.full((width, 16), 0.01)

    def loss_fn(params, x):
        for _ in range(layers):
            x = x + jnp.tanh(x @ params[0]) @ params[1]
        return scale * jnp.mean(x**2)

    options |= {"mesh": {"data": 2}, "accumulate": 1, "console": Console(quiet=True)}
    return jdml.Trainer(create, loss_fn, optax.sgd(0.1), BATCH, memory=memory, **options)


def small(loss_fn, optimizer):
    options = {"mesh": {"data": 2}, "console": Console(quiet=True)}
    return jdml.Trainer(np.float32(0), loss_fn, optimizer, BATCH, **options)


@contextlib.contextmanager
def refused(words):
    COMPILED.clear()
    with pytest.raises(ValueError, match=words):
        yield
    first, second = all_gather(COMPILED)
    assert first == second
    assert not any("dot_general" in text for text in COMPILED)


# Both programs have both constants, elsewhere.
for memory in (TIGHT, math.inf):
    with refused(r"different programs .*dense<1\.0"):
        make(scale=1.0 + ME, memory=memory).step(BATCH)
    assert not any("16x128" in text for text in COMPILED)  # not even the initializers
    with refused(r"evaluate: .* different programs"):
        make(scale=1.0 + ME, memory=memory).evaluate(BATCH)

# Only process 1 would search, and its program has the same operations, but more of them.
assert "adds no gradient checkpointing" in make(layers=1).explain().lines[-1]
with refused("different programs"):
    make(layers=1 + 7 * ME).step(BATCH)
with refused(r"different programs .* times on process 0"):
    make(layers=3 + ME, memory=math.inf).step(BATCH)

with refused(r"different weights .*float32\[16, 129\]"):
    make(width=128 + ME).evaluate(BATCH)
with refused(r"init: .* different weights .*float32\[3\]"):
    jdml.sharding.init(lambda: jnp.zeros(2 + ME), jdml.make_mesh({"data": 2}), jax.P())
table = np.random.default_rng(ME).normal(size=(16, 512)).astype(np.float32)
with refused("different programs"):  # JAX keeps large constants out of the text
    small(lambda w, x: jnp.mean(w * x @ table), optax.sgd(0.1)).step(BATCH)
with refused("the optimizer's init: .* different programs"):
    small(lambda w, x: jnp.mean(w * x), optax.inject_hyperparams(optax.sgd)(1.0 + ME)).step(BATCH)
with refused("different compiler options .*xla_cpu_enable_fast_math"):
    make(compiler_options={"xla_cpu_enable_fast_math": bool(ME)}).step(BATCH)

# The same program, but process 1 has less memory, and a compiler that needs more and knows less.
with pytest.MonkeyPatch.context() as patch:
    if ME:
        measure, rejected = program.read_sizes, compiler_options._find_rejected_option
        patch.setattr(
            program, "read_sizes", lambda x: measure(x)._replace(results=measure(x).results + 1e6)
        )
        patch.setattr(
            compiler_options,
            "_find_rejected_option",
            lambda options, mesh: (
                ("xla_embed_ir_in_executable", "too new")
                if "xla_embed_ir_in_executable" in options
                else rejected(options, mesh)
            ),
        )
    trainer = make(memory=(2 - ME) * 5e6, compiler_options={"xla_embed_ir_in_executable": True})
    warns = pytest.warns(UserWarning, match="xla_embed_ir_in_executable=True, so it is dropped")
    with warns if ME == 0 else contextlib.nullcontext():  # only process 0 warns
        loss = float(trainer.step(BATCH)["loss"])
lines = trainer.explain().lines
assert any("dropped: too new" in line for line in lines)
assert "the backward pass recomputes" in lines[-1], lines
assert all_gather([lines[-1], loss]) == [[lines[-1], loss]] * 2
print("passed")
