"""The error of a load shows both sides, and proposes arguments that are right, or left open."""

import itertools
import re
import zlib

import numpy as np
import pytest
from flax import nnx
from flax.traverse_util import flatten_dict, unflatten_dict

import jdml
from jdml.weights.proposal.patterns import make_selection_patterns
from tests.weights.stacked import SPLIT, TABLE, fused, published, scanned
from tests.weights.tensors import decided, error_of, pasted, save_folder


def linear(inputs, outputs, bias=True):
    """For each tensor of PyTorch's layer: its shape, Flax's name, and the conversion to that."""
    tensors = {"weight": ((outputs, inputs), "kernel", np.transpose)}
    return tensors | ({"bias": ((outputs,), "bias", np.copy)} if bias else {})


def norm(width):
    return {"weight": ((width,), "scale", np.copy), "bias": ((width,), "bias", np.copy)}


def batch_norm(width):
    return norm(width) | {f"running_{x}": ((width,), x, np.copy) for x in ("mean", "var")}


def conv(inputs, outputs):
    return {"weight": ((outputs, inputs, 3, 3), "kernel", lambda x: x.transpose(2, 3, 1, 0))}


TO_HEADS = {
    "weight": ((8, 8), "kernel", lambda x: x.T.reshape(8, 2, 4)),
    "bias": ((8,), "bias", lambda x: x.reshape(2, 4)),
}
FROM_HEADS = linear(8, 8) | {"weight": ((8, 8), "kernel", lambda x: x.T.reshape(2, 4, 8))}
SQUARE_TABLE = {"weight": ((8, 8), "embedding", np.copy)}


def both_sides(layers):
    """A source and the right model, from the source's path, the model's path and the layer."""
    source, model = {}, {}
    for old, new, layer in layers:
        for ending, (shape, own, convert) in layer.items():
            name = f"{old}.{ending}"
            random = np.random.default_rng(zlib.crc32(name.encode()))
            source[name] = random.normal(size=shape).astype(np.float32)
            model[f"{new}/{own}"] = convert(source[name])
    return source, model


def repeated(count, block):
    return [(old.format(n), new.format(n), x) for n in range(count) for old, new, x in block]


def bert(num_layers, norms=("attn_ln", "ffn_ln")):
    block = [
        ("layer.{}.attention.self.query", "blocks/{}/attn/wq", TO_HEADS),
        ("layer.{}.attention.self.key", "blocks/{}/attn/wk", TO_HEADS),
        ("layer.{}.attention.self.value", "blocks/{}/attn/wv", TO_HEADS),
        ("layer.{}.attention.output.dense", "blocks/{}/attn/wo", FROM_HEADS),
        ("layer.{}.attention.output.LayerNorm", f"blocks/{{}}/{norms[0]}", norm(8)),
        ("layer.{}.intermediate.dense", "blocks/{}/fc1", linear(8, 16)),
        ("layer.{}.output.dense", "blocks/{}/fc2", linear(16, 8)),
        ("layer.{}.output.LayerNorm", f"blocks/{{}}/{norms[1]}", norm(8)),
    ]
    return [("embeddings.position_embeddings", "pos", SQUARE_TABLE), *repeated(num_layers, block)]


def marks_in(message):
    """The likely replacements of the rules that are left open."""
    return set(re.findall(r'\.\.\.,  # r?"(.*)" if ', message))


def check(source, expected, **given):
    """Asserts that the proposed arguments give the expected model; returns the error."""
    model = {name: np.zeros_like(x) for name, x in expected.items()}
    message = error_of(model, source, **given)
    if pasted(message) != (table := decided(message)) and "}.get" not in message:
        with pytest.raises(ValueError, match=r"still has \.\.\. for"):
            jdml.load(model, source, **given | pasted(message))
    np.testing.assert_equal(jdml.load(model, source, **given | table), expected)
    return message


def test_the_error_shows_all_names_with_shapes_and_a_table_that_is_right():
    message = check(*both_sides(bert(3)))
    assert "    layer.{0-2}.intermediate.dense.weight [16, 8], bias [16]\n" in message
    assert "    blocks/{0-2}/fc1/kernel [8, 16], bias [16]\n" in message
    for part in ("self.query", "self.key", "self.value", "output.dense", "output.LayerNorm"):
        assert f"layer.{{0-2}}.attention.{part}." in message
    assert r'r"^layer\.(\d+)\.attention\.self\.key\.": r"blocks/\1/attn/wk/",' in message
    assert not marks_in(message)


def test_ties_are_left_open_also_where_a_word_misleads():
    message = check(*both_sides(bert(2, norms=("norm1", "norm2"))))
    assert marks_in(message) == {r"blocks/\1/norm1/", r"blocks/\1/norm2/"}
    assert "if it is not mistaken for layer.#.output.LayerNorm" in message
    llama = [
        ("layers.{}.input_layernorm", "h/{}/attention_norm", norm(8)),
        ("layers.{}.post_attention_layernorm", "h/{}/ffn_norm", norm(8)),
        ("layers.{}.mlp.gate_proj", "h/{}/w1", linear(8, 16, bias=False)),
        ("layers.{}.mlp.down_proj", "h/{}/w2", linear(16, 8, bias=False)),
        ("layers.{}.mlp.up_proj", "h/{}/w3", linear(8, 16, bias=False)),
    ]
    marks = marks_in(check(*both_sides(repeated(2, llama))))
    assert marks == {rf"h/\1/{x}/" for x in ("attention_norm", "ffn_norm", "w1", "w3")}


def test_the_output_layer_of_gpt_neox_is_not_taken_for_the_embedding():
    table = {"weight": ((20, 8), "embedding", np.copy)}
    layers = [("gpt_neox.embed_in", "embed", table), ("embed_out", "head", linear(8, 20, False))]
    assert not marks_in(check(*both_sides(layers)))


def test_stages_that_count_from_1_fill_a_flat_list_of_blocks_in_linen():
    layers = [
        (f"layer{1 + n // 2}.{n % 2}.{old}{k + 1}", f"params/Block_{n}/{new}_{k}", layer)
        for n, width in enumerate((2, 2, 4, 4))
        for old, new, layer in (
            ("conv", "Conv", conv(width, width)),
            ("bn", "Norm", batch_norm(width)),
        )
        for k in range(2)
    ]
    source, flat = both_sides(layers)
    source["layer1.0.bn1.num_batches_tracked"] = np.array(7)
    expected = {re.sub("^params(.*(mean|var))", r"batch_stats\1", x): y for x, y in flat.items()}
    model = unflatten_dict({name: 0 * x for name, x in expected.items()}, sep="/")
    message = error_of(model, source)
    loaded = jdml.load(model, source, **pasted(message))
    np.testing.assert_equal(flatten_dict(loaded, sep="/"), expected)
    assert not marks_in(message)


def test_a_model_with_half_of_the_layers_gets_the_first_ones():
    norms = ("norm1", "norm2")
    message = check(both_sides(bert(4, norms))[0], both_sides(bert(2, norms))[1])
    assert pasted(message)["skip"] == ["^blocks/2/", "^blocks/3/"]


def test_weights_without_a_partner_are_skipped_in_plain_sight():
    source, expected = both_sides(bert(2))
    source |= both_sides([("qkv", "", linear(8, 24))])[0]
    expected |= {"head/kernel": np.zeros((8, 3), np.float32)}
    message = check(source, expected)
    assert '"^head/kernel$",  # not filled: keeps its initial values' in message
    assert r'r"^qkv\.",  # only in the source: not read' in message
    source |= both_sides([("nsp", "", linear(8, 3, bias=False))])[0]
    assert '"head/",  # by size alone' in error_of(expected, source)


def test_square_kernels_follow_the_others_and_are_left_open_if_these_disagree():
    def kept(inputs, outputs):
        return linear(inputs, outputs) | {"weight": ((inputs, outputs), "kernel", np.copy)}

    gpt2 = repeated(2, [("h.{}.c_fc", "{}/up", kept(8, 16)), ("h.{}.c_proj", "{}/o", kept(8, 8))])
    assert "transpose" not in pasted(check(*both_sides(gpt2)))
    source, expected = both_sides([*gpt2, ("lm_head", "head", linear(8, 5))])
    message = error_of(expected, source)
    table = pasted(message)
    with pytest.raises(ValueError, match=r"transpose= still has \.\.\. for 'o/kernel\$'"):
        jdml.load(expected, source, **table)
    table["transpose"]["o/kernel$"] = (0, 1)
    np.testing.assert_equal(jdml.load(expected, source, **table), expected)
    assert pasted(message)["transpose"] == {"o/kernel$": ..., "head/kernel$": (1, 0)}


def test_what_the_user_has_decided_stays():
    source, expected = both_sides(bert(2, norms=("norm2", "norm1")))
    table = decided(error_of(expected, source))["rename"]
    swapped = {
        x: re.sub("norm(.)/$", lambda n: f"norm{3 - int(n[1])}/", y) for x, y in table.items()
    }
    message = check(source, expected, rename=swapped)
    assert "with your rename=" in message
    assert pasted(message).keys() == {"transpose", "reshape"}


def test_names_that_no_ordered_rules_can_translate_get_a_lookup():
    source = {"a/b/weight": np.float32([1, 2]), "b/weight": np.float32([3, 4, 5])}
    expected = {"b/scale": source["a/b/weight"], "c/scale": source["b/weight"]}
    assert "}.get," in check(source, expected)


@pytest.mark.parametrize("source", [{"x": np.ones(3, np.float32)}, {"x": np.ones(2, np.int32)}])
def test_nothing_is_proposed_if_no_tensor_fits(source):
    assert "guess" not in error_of({"w": np.ones(2, np.float32)}, source)


def test_a_tied_weight_is_not_also_filled_from_another_copy_of_the_model():
    weight, saved = nnx.Param(np.zeros(2, np.float32)), {"embed": np.ones(2, np.float32)}
    message = error_of(nnx.Dict(embed=weight, head=weight), {"ema": saved, "params": saved})
    assert pasted(message)["rename"] == {"^params/": ""}


def test_the_user_chooses_between_two_models_in_one_tree():
    saved = {"embed": np.ones(2, np.float32)}
    message = error_of(saved, {"student": saved, "teacher": saved})
    assert pasted(message)["rename"] == {"^student/": ...}


def test_a_skip_of_one_tensor_per_layer_names_that_tensor():
    masks = ["h.0.attn.bias", "h.1.attn.bias"]
    patterns = make_selection_patterns(masks, ["layers/0/kernel"], with_prefixes=True)
    assert patterns == [r"^h\.\d+\.attn\.bias$"]


LLAMA = {
    "q": "self_attn.q_proj",
    "k": "self_attn.k_proj",
    "v": "self_attn.v_proj",
    "qkv": "self_attn.c_attn",
    "gate": "mlp.gate_proj",
    "up": "mlp.up_proj",
    "gate_up": "mlp.fc_in",
    "down": "mlp.down_proj",
}


def with_llama_names(source):
    return {
        re.sub(r"\w+(?=\.weight)", lambda x: LLAMA[x[0]], name): source[name] for name in source
    }


@pytest.mark.parametrize("dim", [0, 1, -1])
@pytest.mark.parametrize("fused_side", [None, "source", "model"])
def test_stacked_layers_and_fused_tensors_are_proposed(dim, fused_side):
    layers = published(range(3))
    source = fused(layers) if fused_side == "source" else layers
    expected = scanned(fused(layers) if fused_side == "model" else layers, dim)
    table = pasted(check(with_llama_names(source), expected))
    assert "skip" not in table
    assert list(table.get("split", {}).values()) == ([..., ...] if fused_side else [])


def save_attention(folder, config, module, num_groups):
    """Saves layers with fused QKV; returns them as a model with separate parts would have them."""
    layers = published(range(3), "qkv")
    source = {name.replace("qkv", module): x for name, x in fused(layers, num_groups).items()}
    save_folder(folder, source, config)
    return scanned(layers)


@pytest.mark.parametrize(
    ("model_type", "fields", "module", "num_groups"),
    [
        ("gpt_neox", {"num_attention_heads": 2}, "query_key_value", 2),
        ("bloom", {"n_head": 2}, "query_key_value", 2),
        ("falcon", {"num_attention_heads": 4}, "query_key_value", 1),
        ("falcon", {"num_attention_heads": 2, "multi_query": False}, "query_key_value", 2),
        ("falcon", {"new_decoder_architecture": True, "num_kv_heads": 2}, "query_key_value", 2),
        ("gpt2", {"n_head": 2}, "c_attn", 1),
        ("phi3", {"num_attention_heads": 2}, "qkv_proj", 1),
    ],
)
def test_the_config_gives_the_layout_of_a_fused_tensor(
    tmp_path, model_type, fields, module, num_groups
):
    expected = save_attention(tmp_path, fields | {"model_type": model_type}, module, num_groups)
    table = pasted(check(tmp_path, expected))
    assert table["split"] == {"qkv": ["q", "k", "v"] * num_groups}


@pytest.mark.parametrize(
    "config", [None, {"model_type": "gpt_neox"}, {"model_type": "new", "num_attention_heads": 2}]
)
def test_an_unknown_layout_of_a_fused_tensor_is_left_to_the_user(tmp_path, config):
    expected = save_attention(tmp_path, config, "query_key_value", 2)
    table = pasted(error_of(expected, tmp_path))
    with pytest.raises(ValueError, match=r"split= still has \.\.\. for 'qkv'"):
        jdml.load(expected, tmp_path, **table)
    # The next proposal keeps the decision, and adds what is missing.
    split = {"qkv": ["q", "k", "v"] * 2}
    message = check(tmp_path, expected, rename=table["rename"], split=split)
    assert pasted(message)["split"] == split


@pytest.mark.parametrize(
    ("model_type", "module", "is_open"),
    [("gpt_neox", "query_key_value", True), ("new", "Wqkv", True), ("phi3", "qkv_proj", False)],
)
def test_a_tensor_that_may_alternate_is_not_copied_unasked(tmp_path, model_type, module, is_open):
    save_attention(tmp_path, {"model_type": model_type, "num_attention_heads": 2}, module, 1)
    message = check(tmp_path, scanned(fused(published(range(3), "qkv"))))
    assert (... in pasted(message)["rename"].values()) == is_open


def test_a_scanned_model_with_fewer_layers_gets_the_first_ones():
    message = check(published(range(5)), scanned(published(range(3))))
    assert pasted(message)["skip"] == ["^layers/3/", "^layers/4/"]


@pytest.mark.parametrize("is_scanned", [True, False])
def test_experts_are_proposed(is_scanned):
    source, model = both_sides(
        [(f"h.{n}.router", f"{n}/router", linear(8, 5, bias=False)) for n in range(3)]
        + [(f"h.{n}.experts.{k}.up", f"{n}/{k}", linear(8, 16)) for n, k in np.ndindex(3, 5)]
    )
    layers = [{"router": model[f"{n}/router/kernel"]} for n in range(3)]
    for (n, layer), ending in itertools.product(enumerate(layers), ("kernel", "bias")):
        layer[f"experts/up/{ending}"] = np.stack([model[f"{n}/{k}/{ending}"] for k in range(5)])
    if is_scanned:
        expected = {f"layers/{x}": np.stack([layer[x] for layer in layers]) for x in layers[0]}
    else:
        expected = {f"layers/{n}/{x}": layer[x] for n, layer in enumerate(layers) for x in layer}
    assert "skip" not in pasted(check(source, expected))


def test_parts_that_the_user_lets_alternate_stay_so():
    layers = published(range(3))
    split = {pattern: parts * 2 for pattern, parts in SPLIT.items()}
    given = {"rename": TABLE["rename"], "stack": "layers", "split": split}
    assert "with your rename=" in check(fused(layers, 2), scanned(layers), **given)


def test_nothing_is_proposed_that_skips_layers_which_could_be_stacked():
    source = published(range(4), ["up"])
    kernels = scanned(source)["layers/up/kernel"]
    model = {"layers/local/kernel": kernels[::2], "layers/global/kernel": kernels[1::2]}
    incomplete = published(range(4))
    del incomplete["layers.2.up.weight"]
    full = scanned(published(range(4)))
    for message in (
        error_of(model, source),
        error_of(full, incomplete),
        error_of(full, published(range(3))),
    ):
        assert "seems to stack" in message
        assert "guess" not in message
