"""FP8 weights are multiplied by their scales, and other quantized formats are refused by name."""

import json

import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P
from safetensors.numpy import load_file

import jdml
from jdml.weights.loading.files import SafetensorsSource
from tests.weights.tensors import drawn, error_of, pasted, save_folder, trainer_of

FP8 = jnp.float8_e4m3fn
CODES = (64 * drawn(12, 8)).astype(FP8)
TABLE = {"rename": {r"\.weight": "/kernel"}, "transpose": "kernel"}
MODEL = {"q/kernel": np.zeros((8, 12), np.float32)}
CONFIG = {"size": 8, "quantization_config": {"quant_method": "fp8", "weight_block_size": [8, 5]}}
GROUPS = {"config_groups": {"group_0": {"weights": {"block_structure": [8, 5]}}}}
TILES, EXPONENTS = np.abs(drawn(2, 2)), np.arange(110, 134, dtype=np.uint8).reshape(12, 2)
SOURCE = {"q.weight": CODES, "q.weight_scale_inv": TILES}


def scaled(scales, block):
    factors = np.kron(np.float32(scales), np.ones(block, np.float32))
    return CODES.astype(np.float32) * factors[:12, :8]


WEIGHT = scaled(TILES, (8, 5))
ROWS = np.abs(drawn(12, 1)).astype(jnp.bfloat16)
POWERS = scaled(2.0 ** (EXPONENTS.astype(int) - 127), (1, 4))
LAYOUTS = {
    "tensor": ("weight_scale", np.array(0.3, np.float32), None, scaled(0.3, (12, 8))),
    "rows": ("weight_scale", ROWS, None, scaled(ROWS, (1, 8))),
    "vector": ("scale_weight", ROWS[:, 0], None, scaled(ROWS, (1, 8))),
    "tiles": ("weight_scale_inv", TILES, CONFIG, WEIGHT),
    "groups": ("weight_scale", TILES, {"text_config": {"quantization_config": GROUPS}}, WEIGHT),
    "e8m0": ("scale", EXPONENTS.view(jnp.float8_e8m0fnu), None, POWERS),
    "bytes": ("weight_scale_inv", EXPONENTS, None, POWERS),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_shard_gets_its_scales(layout, tmp_path):
    name, scales, config, expected = LAYOUTS[layout]
    tensors = {"q.weight": CODES, f"q.{name}": scales, "q.input_scale": np.ones(1, np.float32)}
    model = jdml.load(
        {"q/kernel": np.zeros((8, 3, 4), np.float32)},
        save_folder(tmp_path, tensors, config),
        **TABLE,
        reshape="kernel",
        mesh={"fsdp": 4, "model": 2},
        specs={"q/kernel": P("fsdp", None, "model")},
    )
    np.testing.assert_array_equal(model["q/kernel"], expected.T.reshape(8, 3, 4))


def test_stacked_experts_in_a_dict_have_the_default_tiles():
    codes, scales = drawn(2, 193, 4).astype(FP8), drawn(2, 2, 1)
    source = {
        "e.up": codes,
        "e.up_scale_inv": scales,
        "e.down": codes,
        "e.down_scale": scales[:, 0, 0],
    }
    model = {x: np.zeros(codes.shape, np.float32) for x in ("e.up", "e.down")}
    model = jdml.load(model, source)
    values = codes.astype(np.float32)
    np.testing.assert_array_equal(model["e.up"], values * scales.repeat(128, 1)[:, :193])
    np.testing.assert_array_equal(model["e.down"], values * scales[:, :1])


@pytest.mark.parametrize(
    ("sizes", "named", "block", "other"),
    [
        ([192], None, 128, 96),
        ([96], None, 48, 64),
        ([192], 96, 96, None),
        ([192], 128, 128, None),
        ([256], None, 128, None),
        ([193], None, 128, None),
        ([192, 256], None, 128, None),
    ],
)
def test_a_block_size_is_not_guessed(sizes, named, block, other, tmp_path):
    tensors = {}
    for size in sizes:
        tensors |= {f"{size}.weight": np.ones((size, size), FP8), f"{size}.weight_scale": TILES}
    config = named and {"quantization_config": {"weight_block_size": [named, named]}}
    model = {f"{size}.weight": np.zeros((size, size), np.float32) for size in sizes}
    source = save_folder(tmp_path, tensors, config)
    if other:
        with pytest.raises(ValueError, match=rf"\[{block}, {block}\] and \[{other}, {other}\] fit"):
            jdml.load(model, source)
        return
    model = jdml.load(model, source)
    for weight in model.values():
        expected = np.kron(TILES, np.ones((block, block)))
        np.testing.assert_array_equal(weight, expected[: len(weight), : len(weight)])


def test_a_shard_reads_only_its_own_scales(tmp_path, monkeypatch):
    source = save_folder(tmp_path, {"q.weight": CODES, "q.weight_scale": EXPONENTS})
    read_slice, sizes = SafetensorsSource.read_slice, set()

    def read_and_record(*arguments):
        sizes.add((values := read_slice(*arguments)).shape)
        return values

    monkeypatch.setattr(SafetensorsSource, "read_slice", read_and_record)
    jdml.load(MODEL, source, **TABLE, mesh={"fsdp": 4}, specs={"q/kernel": P(None, "fsdp")})
    assert sizes == {(3, 8), (3, 2)}


@pytest.mark.slow
def test_the_proposal_dequantizes_and_the_export_has_no_scales(tmp_path):
    others = {"o.weight": -CODES[:8], "o.weight_scale": ROWS[:8], "q.input_scale": drawn(1)}
    source = save_folder(tmp_path / "source", SOURCE | others, CONFIG)
    table = pasted(error_of(MODEL, source))
    trainer = trainer_of(MODEL)
    trainer.load(source, **table)
    trainer.step(np.ones(8, np.float32))
    file = trainer.export(tmp_path / "out", like=source, **table)
    expected = {"q.weight": WEIGHT + 1, "o.weight": -scaled(ROWS, (1, 8))[:8]}
    np.testing.assert_equal(load_file(file), expected)
    assert json.loads((file.parent / "config.json").read_text()) == {"size": 8}


def test_a_model_with_fp8_arrays_gets_the_tensors_as_they_are(tmp_path):
    source = save_folder(tmp_path / "source", SOURCE, CONFIG)
    codes_only = {"q/kernel": np.zeros((8, 12), FP8)}
    model = jdml.load(codes_only, source, **TABLE, skip="scale")
    np.testing.assert_array_equal(model["q/kernel"], CODES.T)
    assert "none for the scales q.weight_scale_inv" in error_of(codes_only, source)
    with_scales = MODEL | {"q/kernel_scale_inv": np.zeros((2, 2), np.float32)}
    for own in (with_scales, with_scales | codes_only):
        model = jdml.load(own, source, **TABLE)
        np.testing.assert_array_equal(model["q/kernel"].astype(FP8), CODES.T)
        np.testing.assert_array_equal(model["q/kernel_scale_inv"], TILES.T)
        out = jdml.export(model, tmp_path / "out", like=source, **TABLE).parent
        assert SafetensorsSource("", [out]).tensors == SafetensorsSource("", [source]).tensors
        assert json.loads((out / "config.json").read_text()) == CONFIG


def test_an_export_keeps_the_format_of_weights_that_the_model_lacks(tmp_path):
    source = save_folder(tmp_path / "source", SOURCE | {"head": drawn(2)}, CONFIG)
    out = jdml.export({"head": drawn(2)}, tmp_path / "out", like=source, skip="^q").parent
    assert SafetensorsSource("", [out]).tensors == SafetensorsSource("", [source]).tensors
    assert json.loads((out / "config.json").read_text()) == CONFIG


def test_an_export_does_not_mix_formats(tmp_path):
    source = SOURCE | {"o.weight": CODES, "o.weight_scale": ROWS}
    model = MODEL | {"o/kernel": CODES.T}
    with pytest.raises(ValueError, match=r"but not o\.weight"):
        jdml.export(model, tmp_path, like=source, **TABLE, skip="^o/kernel_scale")


@pytest.mark.parametrize("scales", [TILES, np.ones(5, np.float32)], ids=["known", "unknown"])
@pytest.mark.parametrize("options", [{"skip": "scale"}, {"rename": {"q.weight": "q/kernel"}.get}])
def test_scales_that_are_left_out_are_refused(scales, options):
    with pytest.raises(ValueError, match=r"scales q\.weight_scale_inv are left out"):
        jdml.load(MODEL, SOURCE | {"q.weight_scale_inv": scales}, **TABLE | options)


def test_training_that_unscaled_fp8_would_round_away_is_kept(tmp_path):
    model = {"w": CODES.astype(np.float32) * 1.01}
    np.testing.assert_equal(load_file(jdml.export(model, tmp_path, like={"w": CODES})), model)


def test_a_given_dtype_leaves_codes_and_scales_alone(tmp_path):
    source = save_folder(tmp_path / "source", SOURCE | {"head": drawn(2)}, CONFIG)
    file = jdml.export(
        {"head": drawn(2)}, tmp_path / "out", like=source, skip="^q", dtype="float16"
    )
    dtypes = {name: x.dtype for name, x in SafetensorsSource("", [file]).tensors.items()}
    assert dtypes == {name: x.dtype for name, x in SOURCE.items()} | {"head": np.float16}


BYTES, WORDS = np.ones((12, 4), np.uint8), np.ones((1, 12), np.int32)
GPTQ = {"q.qweight": WORDS, "q.qzeros": WORDS, "q.scales": drawn(1, 12)}


@pytest.mark.parametrize(
    ("tensors", "settings", "name"),
    [
        (GPTQ, {"quant_method": "gptq"}, "GPTQ"),
        (GPTQ, {"quant_method": "awq"}, "AWQ"),
        (GPTQ, None, "GPTQ or AWQ"),
        ({"q.weight": BYTES, "q.weight.absmax": drawn(2)}, None, "bitsandbytes"),
        ({"q.weight": np.ones((12, 8), np.int8), "q.SCB": drawn(12)}, None, "bitsandbytes"),
        ({"e.down_proj_blocks": BYTES, "e.down_proj_scales": BYTES}, None, "MXFP4"),
        ({"q.weight": BYTES, "q.weight_scale": CODES, "q.weight_scale_2": drawn(1)}, None, "NVFP4"),
        (
            {"q.weight": np.ones((12, 8), np.int8), "q.weight_scale": ROWS},
            {"quant_method": "compressed-tensors", "format": "int-quantized"},
            "compressed-tensors (int-quantized)",
        ),
        ({"q.weight": BYTES}, {"quant_method": "bitnet"}, "bitnet"),
        (SOURCE | {"q.weight_zero_point": TILES}, None, "scales of an unknown layout"),
    ],
)
def test_other_formats_are_refused_by_name_without_a_proposal(tensors, settings, name, tmp_path):
    source = save_folder(tmp_path, tensors | {"head": drawn(2)}, {"quantization_config": settings})
    with pytest.raises(ValueError, match=r"^load: \S* is quantized with [^\n]*$") as caught:
        jdml.load(MODEL | {"head": drawn(2)}, source, **TABLE)
    assert f"with {name} (" in str(caught.value)
    np.testing.assert_equal(jdml.load(tensors, source, skip="head"), tensors)
