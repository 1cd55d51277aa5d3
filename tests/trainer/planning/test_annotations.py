"""The Trainer keeps usable sharding annotations, and runs as a plain Flax loop does with any.

``tests/compiler/test_annotations.py`` compares the specs with those of ``jdml.jit``.
"""

import jax.numpy as jnp
import optax
import pytest
from flax import nnx
from jax import P

import jdml
from jdml.aggregate import dgc, mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int4, int8, power_sgd, top_k
from jdml.models import Transformer, TransformerConfig, training_loss
from jdml.models.adapters.lora import add_lora
from jdml.sharding import Rules
from tests.compiler.annotated_models import SGD, NnxModel, X, get_kernel, make_program, plain_loss
from tests.support.plans import identify
from tests.support.two_processes import launch

pytestmark = pytest.mark.usefixtures("without_pictures")

ROWS = ("model", None)
INFERRED = P(None, "model")
MESH = {"data": 2, "model": 2}


def make(names=ROWS, framework="nnx", tx=SGD, mesh=MESH, **options):
    return jdml.Trainer(*make_program(framework, names), tx, X, mesh=mesh, **options)


def compressing(codec):
    return optax.chain(mean_gradients("data", codec), SGD)


@pytest.mark.parametrize("rules", [None, Rules()], ids=["alone", "rules"])
def test_annotations_are_used(rules, capsys):
    assert get_kernel(make(rules=rules).specs) == P(*ROWS)
    is_named = "annotations of 'up/kernel' are kept" in capsys.readouterr().out
    assert is_named == (rules is None)


@pytest.mark.slow
@pytest.mark.parametrize("has_workers", [False, True])
@pytest.mark.parametrize("framework", ["nnx", "linen"])
def test_a_run_gives_the_result_of_a_plain_loop(framework, has_workers, tmp_path):
    tx = compressing(None) if has_workers else SGD
    trainer = make(framework=framework, tx=tx)
    trainer.step(X)
    assert trainer.evaluate(X)["loss"] == plain_loss(framework, 1)
    trainer.save(tmp_path)

    resumed = make(framework=framework, tx=tx)
    resumed.fit([X], tmp_path, 3)
    assert resumed.evaluate(X)["loss"] == plain_loss(framework, 3)
    assert get_kernel(resumed.model).sharding.spec[0] == "model"
    assert "are kept" in str(resumed.explain())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "is_kept"),
    [
        ({"tx": compressing(int8())}, True),
        ({"tx": compressing(int4())}, False),
        ({"tx": compressing(error_feedback(top_k(0.5)))}, False),
        ({"tx": compressing(power_sgd(2))}, False),
        ({"tx": optax.chain(dgc("data"), optax.sgd(0.1))}, False),
        ({"fsdp_codec": int8(), "mesh": {"fsdp": 2, "model": 2}}, False),
    ],
    ids=["int8", "int4", "top_k", "power_sgd", "dgc", "fsdp_codec"],
)
def test_annotations_do_not_change_what_a_codec_sends(options, is_kept, capsys):
    spec = get_kernel(make(**options).specs)
    assert ("depends on the specs" in capsys.readouterr().out) != is_kept
    assert spec == (P(*ROWS) if is_kept else get_kernel(make(None, **options).specs))


@pytest.mark.slow
@pytest.mark.parametrize("memory", [2.8e5, 6e5], ids=["weights", "step"])
def test_annotations_that_need_too_much_memory_are_dropped(memory, capsys):
    trainer = make((None, None), mesh={"model": 8}, memory=memory)
    assert trainer.evaluate(X)["loss"] == plain_loss("nnx", 0)
    trainer.step(X)
    assert "does not fit in memory with them" in capsys.readouterr().out
    assert get_kernel(trainer.specs) == INFERRED
    assert trainer.evaluate(X)["loss"] == plain_loss("nnx", 1)


@pytest.mark.slow
def test_a_pipeline_keeps_annotations_within_its_stages(capsys):
    def create():
        return nnx.Sequential(NnxModel(("model", "stage")), NnxModel(("model", "stage")))

    _, loss_fn = make_program("nnx", None)
    trainer = jdml.Trainer(create, loss_fn, SGD, X, mesh={"stage": 2, "model": 2})
    assert get_kernel(trainer.specs)[0] == "model"
    assert "'stage', which is ignored" in capsys.readouterr().out
    assert trainer.verify(X)


@pytest.mark.slow
def test_stored_plans_tell_annotated_models_apart():
    annotated, plain = (make(names) for names in (ROWS, None))
    assert identify(annotated) != identify(plain)


@pytest.mark.slow
@pytest.mark.parametrize(("axis", "num_lines"), [("data", 0), ("fsdp", 1)])
def test_the_decoders_logical_names_take_at_most_one_line(axis, num_lines, capsys):
    config = TransformerConfig(num_layers=1, embed_dim=16, mlp_dim=16, head_dim=4)
    jdml.Trainer(
        # An adapter of tokens has an annotation without any name.
        lambda: add_lora(Transformer(config, rngs=nnx.Rngs(0)), tokens=[1]),
        lambda model, x: training_loss(model, x[:, :-1], x[:, 1:])[0],
        SGD,
        jnp.zeros((4, 9), jnp.int32),
        mesh={axis: 2},
    )
    assert capsys.readouterr().out.count("annotations") == num_lines


PROGRAM = """
import sys
import jax, numpy as np
jax.config.update("jax_num_cpu_devices", 2)
import jdml
from jdml.runtime.hosts import initialize
from tests.support.plans import identify
from tests.compiler.annotated_models import SGD, X, get_kernel, make_program, plain_loss
initialize()
own_rows = np.split(X, 2)[jax.process_index()]
for num_steps in 1, 2:
    program = make_program("nnx", ("model", "fsdp"))
    trainer = jdml.Trainer(*program, SGD, own_rows, mesh={"fsdp": 2, "model": 2})
    trainer.fit([own_rows], sys.argv[1], num_steps, plot=False)
assert get_kernel(trainer.model).sharding.spec == jax.P("model", "fsdp")
assert trainer.evaluate(own_rows)["loss"] == plain_loss("nnx", 2)
"""


@pytest.mark.slow
def test_two_processes(tmp_path):
    script = tmp_path / "program.py"
    script.write_text(PROGRAM)
    assert "are kept" in launch(script, tmp_path / "run")
