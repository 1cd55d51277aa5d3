"""An export keeps the training, and its ``config.json`` states the dtype of its tensors."""

import json

import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from safetensors.numpy import load_file

import jdml
from jdml.models import add_lora
from tests.weights.tensors import drawn, save_folder, trainer_of

BF16 = np.dtype(jnp.bfloat16)
W = drawn(16, 8).astype(BF16)
SOURCE = {"embed": W, "head": W, "unused": drawn(4).astype(BF16), "ids": np.arange(3)}


def config_in(dtype):
    nested = {"thinker_config": {"vision_config": {"torch_dtype": dtype}}}
    return nested | {"dtype": dtype, "quantization_config": {"dtype": "float16"}}


def export(model, tmp_path, tensors=SOURCE, **options):
    source = save_folder(tmp_path / "source", tensors, config_in("bfloat16"))
    file = jdml.export(model, tmp_path / "out", like=source, **options)
    return load_file(file), json.loads((file.parent / "config.json").read_text())


def assert_identical(found, expected):
    assert found.keys() == expected.keys()
    for name, values in expected.items():
        assert (found[name].dtype, found[name].tobytes()) == (values.dtype, values.tobytes()), name


# Between 1 and 2, bfloat16 has steps of 1/128. These changes are 0, 0.3, 3.4 and 4.4 steps, of
# which rounding loses nothing, all, 11.8% and 9.1%.
@pytest.mark.parametrize(("steps", "lost"), [(0, None), (0.3, "100%"), (3.4, "12%"), (4.4, None)])
def test_the_source_s_dtype_may_lose_a_tenth_of_the_change(
    steps, lost, tmp_path, capsys, monkeypatch
):
    monkeypatch.setattr("jdml.weight_files.write_arrays._BLOCK", 100)
    table = (1 + np.arange(64).reshape(8, 8) / 128).astype(BF16)
    source = SOURCE | {"embed": table, "head": table}
    trained = table.astype(np.float32) + np.float32(steps / 128)
    options = {"skip": "head|unused|ids", "transpose": "embed"}
    found, config = export({"embed": trained.T}, tmp_path, source, **options)
    dtype = np.dtype(np.float32) if lost else BF16
    floats = {"embed": trained, "head": trained, "unused": source["unused"]}
    assert_identical(found, source | {name: x.astype(dtype) for name, x in floats.items()})
    assert config == config_in(dtype.name)
    said = [line for line in capsys.readouterr().out.splitlines() if "dtype=" in line]
    assert [f"would lose {lost} " in line for line in said] == [True] * bool(lost)


def test_only_the_loaded_parameters_count_as_change(tmp_path):
    trained = W.astype(np.float32) + 1e-4
    model = nnx.Dict(w=nnx.Param(trained), new=nnx.Param(drawn(9)), mean=nnx.BatchStat(drawn(9)))
    zeros = np.zeros(9, BF16)
    source = {"w": W, "new": zeros, "mean": zeros}
    np.testing.assert_array_equal(export(model, tmp_path, source, skip="new")[0]["w"], trained)
    # The norms are those of the whole model, so that a large change outweighs a small one.
    assert export(model, tmp_path, source)[0]["w"].dtype == BF16


@pytest.mark.parametrize("dtype", ["bfloat16", jnp.float16, np.dtype("float32")])
def test_a_given_dtype_applies_to_all_floats(dtype, tmp_path):
    trained = W.astype(np.float32) + 1e-4
    found, config = export({"embed": trained}, tmp_path, skip="head|unused|ids", dtype=dtype)
    floats = {"embed": trained, "head": trained, "unused": SOURCE["unused"]}
    assert_identical(found, SOURCE | {name: x.astype(dtype) for name, x in floats.items()})
    assert config == config_in(np.dtype(dtype).name)
    found = load_file(jdml.export(SOURCE, tmp_path / "own", dtype=dtype))
    assert_identical(found, SOURCE | {name: SOURCE[name].astype(dtype) for name in floats})


@pytest.mark.slow
def test_a_trainer_takes_a_dtype(tmp_path):
    trainer = trainer_of({"w": drawn(4)}, mesh={"fsdp": 2})
    found = load_file(trainer.export(tmp_path, dtype="bfloat16"))
    assert_identical(found, {"w": drawn(4).astype(BF16)})


@pytest.mark.parametrize("like", [None, {"w": W}, {"w": W, "copied": np.float32([1e6])}])
def test_a_value_that_overflows_the_given_dtype_raises(like, tmp_path):
    has_copy = like is not None and "copied" in like
    model = {"w": np.full(W.shape, 1 if has_copy else 1e6, np.float32)}
    with pytest.raises(ValueError, match=f"'{'copied' if has_copy else 'w'}' overflow float16"):
        jdml.export(model, tmp_path, like=like, dtype="float16", skip="cop" if has_copy else None)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("dtype", ["bf16", "int8", jnp.float8_e4m3fn, 16, ["float32"]])
def test_an_unknown_dtype_is_refused(dtype, tmp_path):
    with pytest.raises(ValueError, match=r"export\(dtype=.*expected one of bfloat16, float16"):
        jdml.export({"w": W}, tmp_path, dtype=dtype)


@pytest.mark.parametrize(
    ("change", "config"),
    [
        (0, {"dtype": "float32"}),
        (0, {"text_config": {"torch_dtype": "half"}}),
        (1e-4, {"dtype": "bfloat16"}),
    ],
)
def test_a_configuration_that_contradicts_the_tensors_is_refused(change, config, tmp_path):
    with pytest.raises(ValueError, match=r"config= has .* with dtype="):
        export({"w": W.astype(np.float32) + change}, tmp_path, {"w": W}, config=config)
    assert not (tmp_path / "out").exists()


@pytest.mark.slow
@pytest.mark.parametrize("is_flax", [False, True])
@pytest.mark.parametrize(("stored", "size"), [(BF16, 1e-4), (BF16, 0), (np.float32, 0)])
def test_adapters_of_bfloat16_kernels_are_merged_without_rounding(stored, size, is_flax, tmp_path):
    kernel = drawn(16, 8).astype(stored)
    options = {"use_bias": False, "param_dtype": BF16, "rngs": nnx.Rngs(0)}
    if is_flax:
        model = nnx.Dict(q=nnx.LoRALinear(16, 8, lora_rank=1, **options))
        a, b = model["q"].lora.lora_a, model["q"].lora.lora_b
    else:
        model = add_lora(nnx.Dict(q=nnx.Linear(16, 8, **options)), rank=1, alpha=1)
        a, b = model["q"].lora.a, model["q"].lora.b
    model["q"].kernel.set_value(jnp.asarray(kernel, BF16))
    a.set_value(jnp.ones((16, 1)))
    b.set_value(jnp.full((1, 8), size, np.float32))
    found, _ = export(model, tmp_path, {"q/kernel": kernel}, skip="lora")
    expected = kernel.astype(np.float32) + np.float32(size) if size else kernel
    assert_identical(found, {"q/kernel": expected})
