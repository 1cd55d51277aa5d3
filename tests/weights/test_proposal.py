"""The error of a load shows both sides, and proposes arguments that are right, or left open."""

import itertools
import re
import zlib

import numpy as np
import pytest
from flax import nnx
from flax.traverse_util import flatten_dict, unflatten_dict

import jdml
from tests.weights.stacked import SPLIT, TABLE, fused, published, scanned
from tests.weights.tensors import decided, error_of, list_choices, pasted, save_folder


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
TOKENS = {"weight": ((20, 8), "embedding", np.copy)}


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


def bert(num_layers):
    block = [
        ("layer.{}.attention.self.query", "blocks/{}/attn/wq", TO_HEADS),
        ("layer.{}.attention.self.key", "blocks/{}/attn/wk", TO_HEADS),
        ("layer.{}.attention.self.value", "blocks/{}/attn/wv", TO_HEADS),
        ("layer.{}.attention.output.dense", "blocks/{}/attn/wo", FROM_HEADS),
        ("layer.{}.attention.output.LayerNorm", "blocks/{}/norm1", norm(8)),
        ("layer.{}.intermediate.dense", "blocks/{}/fc1", linear(8, 16)),
        ("layer.{}.output.dense", "blocks/{}/fc2", linear(16, 8)),
        ("layer.{}.output.LayerNorm", "blocks/{}/norm2", norm(8)),
    ]
    return [("embeddings.words", "tokens", TOKENS), *repeated(num_layers, block)]


BERT = {"query": "wq", "key": "wk", "value": "wv", r"attention\.output\.dense": "wo"}
BERT |= {r"attention\.output": "norm1", "output": "norm2"}


def check(source, expected, answers=(), **given):
    """Asserts that the proposal and these answers give the expected model; returns the error."""
    model = {name: np.zeros_like(x) for name, x in expected.items()}
    message = error_of(model, source, **given)
    if "...,  # " in message:
        with pytest.raises(ValueError, match=r"still has \.\.\. at"):
            jdml.load(model, source, **given | pasted(message))
    table = decided(message, **dict(answers))
    np.testing.assert_equal(jdml.load(model, source, **given | table), expected)
    return message


def test_unique_shapes_are_paired_and_the_others_list_all_candidates():
    message = check(*both_sides(bert(3)), BERT)
    assert "    layer.{0-2}.intermediate.dense.weight [16, 8]\n" in message
    assert r'r"^layer\.(\d+)\.output\.dense\.": r"blocks/\1/fc2/",  # by its unique' in message
    choices = list_choices(message)
    norms = [r'r"blocks/\1/norm1/"', r'r"blocks/\1/norm2/"', "None"]
    assert choices[r"^layer\.(\d+)\.output\.LayerNorm\."] == norms
    assert len(choices[r"^layer\.(\d+)\.attention\.self\.key\."]) == 5
    assert len(choices) == 6


@pytest.mark.slow
def test_the_message_does_not_grow_with_the_number_of_layers():
    messages = [error_of(*both_sides(bert(count))[::-1]) for count in (3, 30)]
    assert len({message.count("\n") for message in messages}) == 1


WORDS = ["attn", "query", "key", "out", "norm1", "norm2", "fc1", "fc2", "up", "gate", "Dense_0"]


def draw_layers(random, count, old_start, new_start):
    """Layers of few sizes, with the same words on both sides, but in unrelated orders."""
    layers = []
    for old, new in zip(*(random.permutation(WORDS)[:count] for _ in "ab"), strict=True):
        inputs, outputs = map(int, random.choice([8, 12, 16], 2))
        kinds = [linear(inputs, outputs), linear(inputs, outputs, False), conv(inputs, outputs)]
        kinds += [norm(inputs), batch_norm(inputs), TO_HEADS, TOKENS]
        layers.append((old_start + old, new_start + new, kinds[random.integers(len(kinds))]))
    return layers


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 2, 3))])
def test_no_pair_is_wrong_and_the_right_one_is_always_a_candidate(seed):
    random = np.random.default_rng(seed)
    for _ in range(12 if seed else 2):
        depth, start = int(random.integers(2, 6)), random.choice(["body/{}/", "Block_{}/"])
        block = draw_layers(random, random.integers(7), "h.{}.", start)
        layers = repeated(depth, [*block, ("h.{}.proj", f"{start}mix", linear(8, 12))])
        layers += draw_layers(random, random.integers(1, 5), "old_", "")
        source, model = both_sides([layers[n] for n in random.permutation(len(layers))])
        truth = dict(zip(source, model, strict=True))
        source |= both_sides(draw_layers(random, random.integers(3), "unused_", ""))[0]
        model["head/kernel"] = np.zeros((8, 7), np.float32)
        if start == "body/{}/" and random.integers(2):
            for name in [name for name in model if name.startswith("body/0/")]:
                arrays = [model.pop(name.replace("/0/", f"/{n}/")) for n in range(depth)]
                model[name.replace("/0/", "/")] = np.stack(arrays)
        message = error_of(model, source)
        answers = {}
        for key, choices in list_choices(message).items():
            old = next(name for name in source if re.search(key, name))
            names = {x: re.search(key, old).expand(eval(x)) for x in choices[:-1]}
            right = [x for x in names if truth.get(old, "").startswith(names[x])]
            answers[key] = re.escape(right[0]) if old in truth else "None"
        zeros = {name: np.zeros_like(array) for name, array in model.items()}
        table = decided(message, **answers)
        np.testing.assert_equal(jdml.load(zeros, source, **table), model)


def test_the_last_two_of_a_shape_are_not_paired():
    layers = [("bert.dense", "dense", linear(8, 8)), ("bert.up", "up", linear(8, 16))]
    source, model = both_sides([*layers, ("bert.pooler", "new", linear(8, 8))])
    assert list_choices(error_of(model, source)) == {r"^bert\.pooler\.": ['"new/"', "None"]}


def test_the_numbers_of_modules_pair_nothing():
    layers = [(f"mlp.fc_{n}", f"Dense_{1 - n}", linear(8, 8)) for n in range(2)]
    assert len(list_choices(check(*both_sides(layers), {"fc_0": "_1", "fc_1": "_0"}))) == 2


def test_a_bias_without_a_weight_fills_the_only_array_of_its_shape():
    source, expected = both_sides([("words", "tokens", TOKENS)])
    source["predictions.bias"] = expected["offsets"] = source["words.weight"][:, 0]
    assert "...,  # " not in check(source, expected)


def test_the_bias_of_a_weight_that_does_not_fit_is_not_paired():
    source = both_sides([("words", "", TOKENS), ("old", "", linear(8, 3))])[0]
    model = both_sides([("", "tokens", TOKENS), ("", "new", linear(6, 3))])[1]
    assert list(list_choices(error_of(model, source))) == [r"^old\.bias$"]


def test_equal_names_are_paired_under_a_prefix_and_in_linen():
    block = [("conv1", conv(2, 2)), ("conv2", conv(2, 2)), ("bn1", batch_norm(2))]
    block = [(f"net.stage.{{}}.{x}", f"params/stage_{{}}/{x}", layer) for x, layer in block]
    source, flat = both_sides(repeated(3, block))
    source["net.stage.0.bn1.num_batches_tracked"] = np.array(7)
    expected = {re.sub("^params(.*(mean|var))", r"batch_stats\1", x): y for x, y in flat.items()}
    model = unflatten_dict({name: 0 * x for name, x in expected.items()}, sep="/")
    loaded = jdml.load(model, source, **pasted(error_of(model, source)))
    np.testing.assert_equal(flatten_dict(loaded, sep="/"), expected)


def test_a_skip_is_left_open_while_a_weight_is_unfilled():
    source, expected = both_sides([("words", "tokens", TOKENS)])
    source |= both_sides([("qkv", "", linear(8, 24))])[0]
    assert pasted(check(source, expected))["skip"] == [r"^qkv\."]
    expected |= {f"{part}/kernel": np.zeros((8, 8), np.float32) for part in "abc"}
    assert set(pasted(check(source, expected))["skip"]) == {...}


def kept(inputs, outputs, bias=True):
    """A layer that the source stores in Flax's order."""
    return linear(inputs, outputs, bias) | {"weight": ((inputs, outputs), "kernel", np.copy)}


@pytest.mark.parametrize("shown_by", ["bias", "name"])
def test_square_kernels_are_left_open_in_a_source_without_the_order_of_pytorch(shown_by):
    up = ("c_fc", "up", kept(8, 16)) if shown_by == "bias" else ("up", "up", kept(8, 16, False))
    message = check(*both_sides([up, ("c_proj", "o", kept(8, 8))]), {"kernel": "0, 1"})
    assert list(list_choices(message).values()) == [["(0, 1)", "(1, 0)"]]


def test_what_the_user_has_decided_stays():
    source, expected = both_sides(bert(2))
    rename = decided(error_of(expected, source), **BERT)["rename"]
    assert pasted(check(source, expected, rename=rename)).keys() == {"transpose", "reshape"}
    # New entries follow the user's.
    own = {pattern: new for pattern, new in rename.items() if "intermediate" not in pattern}
    assert list(pasted(check(source, expected, rename=own))["rename"])[: len(own)] == list(own)


def test_rules_that_would_rename_each_other_s_results_are_not_proposed():
    source = {"a": np.ones(2, np.float32), "b": np.ones(3, np.float32)}
    message = error_of({"a": source["b"], "b": source["a"]}, source)
    assert message.endswith("give rename= a function.")


@pytest.mark.parametrize("source", [{"x": np.ones(3, np.float32)}, {"x": np.ones(2, np.int32)}])
def test_nothing_is_proposed_if_no_tensor_fits(source):
    assert "arguments" not in error_of({"w": np.ones(2, np.float32)}, source)


def test_a_tied_weight_is_not_also_filled_from_another_copy_of_the_model():
    weight, saved = nnx.Param(np.zeros(2, np.float32)), {"embed": np.ones(2, np.float32)}
    message = error_of(nnx.Dict(embed=weight, head=weight), {"ema": saved, "params": saved})
    assert pasted(message)["rename"] == {"^params/": ""}


def test_the_user_chooses_between_two_models_in_one_tree():
    saved = {"embed": np.ones(2, np.float32)}
    tree = {"student": saved, "teacher": saved}
    assert "under each of student, teacher" in error_of(saved, tree)
    assert pasted(check(tree, saved, skip="^student"))["rename"] == {"^teacher/": ""}


@pytest.mark.parametrize("dim", [0, 1, -1])
@pytest.mark.parametrize("fused_side", [None, "source", "model"])
def test_stacked_layers_and_fused_tensors_are_proposed(dim, fused_side):
    layers = published(range(3))
    source = fused(layers) if fused_side == "source" else layers
    expected = scanned(fused(layers) if fused_side == "model" else layers, dim)
    answers = {"qkv": "/q_k_v/|]$", "q_k_v": "]$", "gate_up": "/gate_up/|]$"}
    answers |= {"q": "_q/", "k": "_k/", "v": "_v/"}
    table = pasted(check(source, expected, answers))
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
    assert table["split"] == {"q_k_v": ["q", "k", "v"] * num_groups}


@pytest.mark.parametrize(
    ("config", "repeats"),
    [
        (None, "num_key_heads"),
        ({"model_type": "gpt_neox"}, "num_key_heads"),
        ({"num_attention_heads": 4, "num_key_value_heads": 2}, "2"),
    ],
)
def test_an_unknown_layout_of_a_fused_tensor_is_left_to_the_user(tmp_path, config, repeats):
    expected = save_attention(tmp_path, config, "query_key_value", 2)
    message = error_of(expected, tmp_path)
    assert list_choices(message) == {"q_k_v": ['["q", "k", "v"]', f'["q", "k", "v"] * {repeats}']}
    # The next proposal keeps the decision, and adds what is missing.
    split = {"q_k_v": ["q", "k", "v"] * 2}
    message = check(tmp_path, expected, rename=pasted(message)["rename"], split=split)
    assert pasted(message)["split"] == split


@pytest.mark.parametrize(
    ("model_type", "module", "is_open"),
    [("gpt_neox", "query_key_value", True), ("new", "Wqkv", True), ("phi3", "qkv_proj", False)],
)
def test_a_tensor_that_may_alternate_is_not_copied_unasked(tmp_path, model_type, module, is_open):
    save_attention(tmp_path, {"model_type": model_type, "num_attention_heads": 2}, module, 1)
    message = check(tmp_path, scanned(fused(published(range(3), "qkv"))), {module: "/qkv/"})
    assert (... in pasted(message)["rename"].values()) == is_open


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
    assert "rename" not in pasted(check(fused(layers, 2), scanned(layers), **given))


def test_a_model_with_fewer_layers_gets_those_that_the_user_keeps():
    source, expected = published(range(5)), scanned(published(range(3)))
    assert "stack" not in pasted(error_of(expected, source))
    check(source, expected, rename={r"^layers\.[34]\.": None})


def test_an_incomplete_stack_is_not_paired():
    source = published(range(4))
    del source["layers.2.up.weight"]
    table = pasted(error_of(scanned(published(range(4))), source))
    assert r"layers/\1/up/kernel" not in table["rename"].values()
    assert set(table["skip"]) == {...}
