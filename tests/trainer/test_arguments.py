"""A new ``Trainer`` compiles nothing, and a wrong argument gets one line."""

import io
import logging
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import PartitionSpec as P

import jdml
from jdml.aggregate import mean_gradients
from jdml.train import Privacy
from tests.trainer import programs
from tests.trainer.programs import LINEAR, Program, batch_at, make


@pytest.fixture
def compiled(caplog):
    """A function that lists the programs that have been compiled, or loaded from the cache."""
    with jax.log_compiles(), caplog.at_level(logging.WARNING):
        yield lambda: [x.message for x in caplog.records if "XLA compilation" in x.message]


def with_loss(loss_fn):
    return make(Program(LINEAR.create, loss_fn))


def with_model(model):
    return make(Program(model, LINEAR.loss_fn))


def with_batch(batch):
    return jdml.Trainer(LINEAR.create, LINEAR.loss_fn, optax.sgd(0.1), batch)


def dropping_state(pair, batch):
    model, state = pair
    index = model.norm.batch_counter
    state.set(index, state.get(index) + 1)
    return 0.0


WRONG = {
    "expert=8, but the loss has no experts": lambda: make(
        LINEAR, mesh=jdml.make_mesh({"expert": 8})
    ),
    "has the axis 'rows'": lambda: make(LINEAR, mesh={"rows": 8}),
    "multiply to 9": lambda: make(LINEAR, mesh={"data": 9}),
    "expected sizes such as": lambda: make(LINEAR, mesh=8),
    "positive sizes": lambda: make(LINEAR, mesh={"data": 0}),
    "micro_batches= needs a pipeline": lambda: make(LINEAR, micro_batches=4),
    "expected a dense codec": lambda: make(LINEAR, fsdp_codec="int8"),
    "did you mean frozen": lambda: make(LINEAR, freeze="w"),
    "no parameter is frozen": lambda: make(LINEAR, frozen="nothing"),
    "nothing to repeat": lambda: make(LINEAR, frozen="*w"),
    "to train only adapters": lambda: make(LINEAR, frozen=nnx.LoRAParam),
    "w is complex": lambda: with_model({"w": np.ones(2, np.complex64)}),
    "zero=4": lambda: make(LINEAR, zero=4),
    "takes a codec in its optimizer": lambda: make(LINEAR, codec="int8"),
    "ema=1": lambda: make(LINEAR, ema=1),
    "the model has norm/mean": lambda: make(programs.NNX, privacy=Privacy(1, 1, 8)),
    "not a positive multiple of 24": lambda: make(LINEAR, mesh={"data": 8}, accumulate=3),
    "local_steps needs workers": lambda: make(LINEAR, local_steps=True),
    "expected an Optax transformation": lambda: make(LINEAR, optax.adam),
    "exchanges over the axis 'fsdp'": lambda: make(LINEAR, mean_gradients("fsdp")),
    "has no weights": lambda: with_model(programs.LinenNet()),
    "must take no arguments": lambda: with_model(lambda key: {}),
    "has no parameters": lambda: with_model("model"),
    r"must take \(model, batch\)": lambda: with_loss(lambda model, x, y, z: 0.0),
    "expected a float scalar": lambda: with_loss(lambda model, batch: batch["x"]),
    "returned a NoneType": lambda: with_loss(lambda model, batch: None),
    "expected a dict": lambda: with_loss(lambda model, batch: (0.0, batch["x"])),
    "changes 'b'": lambda: with_loss(lambda model, batch: (0.0, {}, {"b": model["b"] + 1})),
    "Leave out the axis name": lambda: with_loss(lambda _, x: jax.lax.pmean(x["x"].sum(), "data")),
    "does not return the new one": lambda: make(Program(programs.EQUINOX.create, dropping_state)),
    "example batch is a generator": lambda: with_batch(batch_at(n) for n in range(2)),
    "num_steps=0": lambda: make(LINEAR).fit(batch_at, "run", 0),
    "batches is a dict": lambda: make(LINEAR).fit(batch_at(0), "run", 1),
    "best= needs validation=": lambda: make(LINEAR).fit(batch_at, "run", 1, best="val_loss"),
    "unexpected keyword argument 'verbose'": lambda: make(LINEAR).fit(
        batch_at, "run", 1, verbose=2
    ),
    "expected a path": lambda: make(LINEAR).fit(batch_at, 1000, 1),
    "no moving average": lambda: make(LINEAR).ema_model,
}


@pytest.mark.quick("has the axis*", "micro_batches=*", "must take*", "num_steps=0")
@pytest.mark.parametrize("words", WRONG)
def test_a_wrong_argument_gets_one_line(words, compiled, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises((ValueError, TypeError), match=words) as refusal:
        WRONG[words]()
    assert "\n" not in str(refusal.value).partition("\n-----")[0]  # JAX adds a note on its frames
    assert not str(refusal.value).startswith("make_step")
    assert (compiled(), list(tmp_path.iterdir())) == ([], [])


def test_a_model_too_large_for_any_device_is_lowered_without_an_array():
    def loss_fn(params, x):
        return jnp.mean(jnp.tanh(x @ params["up"]) @ params["down"])

    width = 2**18  # 550 GB
    batch = jax.ShapeDtypeStruct((64, width), "float32")

    def create():
        return {"up": jnp.ones((width, width)), "down": jnp.ones((width, width))}

    arguments = create, loss_fn, optax.sgd(1)
    trainer = jdml.Trainer(*arguments, batch, mesh={"fsdp": 4, "model": 2}, remat="none")
    assert trainer.specs == {"up": P("fsdp", "model"), "down": P("model", "fsdp")}
    with pytest.warns(jdml.PerformanceWarning, match="needs .* GB .* runs anyway"):
        assert "hidden units" in str(trainer.explain())
    assert "stablehlo.dot_general" in trainer.lower().as_text()
    assert not any(array.size > 1000 * width for array in jax.live_arrays())
    with pytest.raises(ValueError, match="fit on no mesh"):
        jdml.Trainer(*arguments, batch)


def test_the_planned_mesh_is_printed_and_shards_what_does_not_fit(monkeypatch, capsys):
    make(LINEAR, console=None)
    assert "data=8 on 8 devices (cpu): as many model replicas as fit" in capsys.readouterr().out
    monkeypatch.setattr(
        "jdml.compiler.costs.chips.device_memory._get_device_memory", lambda _: 1.4e6
    )
    assert make(programs.CONTRASTIVE).mesh.shape["data"] < 8


@pytest.mark.slow
def test_state_that_the_loss_drops_is_named(capsys):
    def loss_fn(variables, batch):
        return programs.linen_loss(variables, batch, True)[0]

    make(Program(programs.linen_create, loss_fn), console=None)
    assert "batch_stats/BatchNorm_0/var: neither trained nor changed" in capsys.readouterr().out


@pytest.mark.slow
def test_the_step_reuses_the_program_that_lower_has_compiled(compiled):
    trainer = make(LINEAR, mesh={"data": 4, "fsdp": 2}, ema=0.5)
    trainer.lower().compile()
    assert np.isfinite([trainer.step(batch_at(number))["loss"] for number in range(2)]).all()
    assert sum("jit(step)" in line for line in compiled()) == 1


def test_import_is_lazy():
    program = "import sys, jdml; assert 'Trainer' in dir(jdml) and 'jax' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True)
    assert all(getattr(jdml, name) for name in (*jdml.__all__, "train", "sharding"))
    with pytest.raises(AttributeError, match="nothing"):
        _ = jdml.nothing


def test_a_loss_may_repeat_itself_in_its_metrics_and_name_its_key_rng():
    keys = []

    def loss_fn(model, batch, rng=None):
        keys.append(rng)
        loss = model["w"].sum() * batch["x"].mean()
        return loss, {"loss": loss}

    make(Program({"w": np.ones(2)}, loss_fn))
    assert keys
    assert all(key is not None for key in keys)


def test_the_usual_names_of_the_mode_are_known_and_others_are_named():
    modes = []

    def loss_fn(model, batch, is_training=False, deterministic=True, dropout_key=None):
        modes.append((is_training, deterministic))
        return model["w"].sum() * batch["x"].mean()

    lines = make(Program({"w": np.ones(2)}, loss_fn)).explain().lines
    assert set(modes) == {(True, False)}
    assert any("keeps its default dropout_key=None;" in line for line in lines)


def test_a_loss_that_takes_labels_third_is_told_what_it_got():
    with pytest.raises(TypeError, match="its argument labels is a random key"):
        with_loss(lambda model, inputs, labels: jnp.mean(inputs["x"] - labels))


def test_make_step_takes_the_float64_of_numpy():
    mesh = jdml.make_mesh({"data": -1})
    init_state, _ = jdml.train.make_step(
        lambda w, x, key: (w.sum(), {}), optax.adam(0.1), mesh, None
    )
    assert init_state.abstract(np.ones(2)).params.dtype == np.float32


@pytest.mark.slow
def test_a_keras_model_is_refused_with_what_to_pass(monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "jax")
    import keras

    for model in keras.Sequential(), lambda: keras.Sequential():
        with pytest.raises(ValueError, match=r"Keras model Sequential .* stateless_call"):
            with_model(model)


def test_its_lines_and_its_explanation_print_under_an_ascii_locale(monkeypatch):
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written := io.BytesIO(), "ascii"))
    mesh = {"data": 4, "fsdp": 2}
    trainer = jdml.Trainer(LINEAR.create, LINEAR.loss_fn, optax.sgd(1), batch_at(0), mesh=mesh)
    print(trainer.explain(), flush=True)
    assert written.getvalue().count(rb"data=4 \xd7 fsdp=2") == 2
