"""The entry points import only what they use, and lazy packages behave like ordinary ones."""

import importlib
import pickle
import subprocess
import sys

import pytest

import jdml

PROGRAM = """
import sys

import jdml, numpy as np, optax
from flax import nnx


def assert_not_imported(*modules):
    imported = [module for module in modules if module in sys.modules]
    assert not imported, imported


create, x = lambda: nnx.Linear(4, 2, rngs=nnx.Rngs(0)), np.ones((8, 4), np.float32)
loss = lambda model, x: model(x).mean()


@jdml.jit
def step(model, optimizer, x):
    optimizer.update(model, jdml.grad(loss)(model, x))


model = create()
step(model, nnx.Optimizer(model, optax.sgd(0.1), wrt=nnx.Param), x)
assert_not_imported(
    "jdml.aggregate.gossip",
    "jdml.custom_step.verify",
    "jdml.trainer",
    "jdml.train.monitor",
    "jdml.train.saving.checkpointer",
    "jdml.weight_files",
)

trainer = jdml.Trainer(create, loss, optax.sgd(0.1), x)
trainer.step(x)
trainer.evaluate([x])
assert_not_imported("orbax")

trainer.fit([x, x], "run", 2, validation=[x])
trainer.save("saved")
assert_not_imported(
    "jdml.aggregate.linear",
    "jdml.communicate.pace",
    "jdml.islands",
    "jdml.models.adapters",
    "jdml.models.pretrained",
    "jdml.models.transformer",
    "jdml.optimize",
    "jdml.plan",
    "jdml.recipes",
    "jdml.text",
)

# These need modules that nothing has imported yet.
loaded = jdml.load(create, trainer.export("exported"))
assert (loaded(x) == trainer.model(x)).all()
assert jdml.models.transformer.presets.llama3 is jdml.models.llama3
assert jdml.train.saving.asynchronous_runs.save_run is jdml.train.save_run

from jdml.aggregate.gossip import gossip

assert jdml.aggregate.gossip is gossip
"""


@pytest.mark.slow
def test_a_plain_run_imports_no_other_product(tmp_path):
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], cwd=tmp_path, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr


def test_a_lazy_package_lists_its_names_and_refuses_others():
    assert {"Trainer", "train"} <= set(dir(jdml))
    assert "Checkpointer" in dir(jdml.train)
    for package in (jdml, jdml.train, jdml.train.saving):
        with pytest.raises(AttributeError, match=f"'{package.__name__}' has no attribute 'paths'"):
            package.paths  # noqa: B018


def test_a_function_is_not_replaced_by_the_module_of_its_name():
    module = importlib.import_module("jdml.aggregate.vote")
    assert jdml.aggregate.vote is module.vote


def test_a_lazy_package_is_pickled_by_its_name():
    """Ray pickles the modules that a function of the main script uses."""
    assert pickle.loads(pickle.dumps(jdml.train)) is jdml.train
