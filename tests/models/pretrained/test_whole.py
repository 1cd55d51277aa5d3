"""What a family must do besides loading and saving; it joins with an entry of ``FAMILIES``."""

import dataclasses

import jax
import numpy as np
import pytest
from flax import nnx

from jdml.models import (
    add_lora,
    generate,
    load_adapters,
    load_pretrained,
    merge_lora,
    next_token_loss,
    save_adapters,
    save_pretrained,
)
from jdml.models.attention import zigzag
from jdml.models.pretrained import families
from jdml.models.pretrained.from_hf_config import read_config
from jdml.plan import Algorithm, Case, Layout, parse_topology
from jdml.plan.decoder.flops import predict_flops
from jdml.plan.decoder.sharding import abstract_model, get_weight_shards
from jdml.sharding import use_rules
from jdml.weight_files.tensor_layout import at_path
from tests.models.pretrained import reference
from tests.models.pretrained.comparing import CASES, RULES, assert_close, devices, logits_of
from tests.models.random_adapters import randomised
from tests.support.sharded import assert_split

# A case of ``reference.py`` → some of its linear layers, by their names in PEFT.
FAMILIES = {
    "ministral3": ["k_proj", "down_proj"],
    "phi3-long": ["qkv_proj", "gate_up_proj"],
    "olmo3": ["q_proj", "o_proj"],
    "granite": ["v_proj", "lm_head"],
    "gemma4": ["k_proj", "up_proj", "per_layer_input_gate", "per_layer_model_projection"],
    "gemma4-moe": ["v_proj", "gate_proj"],
    "gemma4-unified": ["q_proj", "v_proj"],
    "qwen3.5": ["in_proj_qkv", "in_proj_z", "in_proj_a", "in_proj_b", "out_proj", "q_proj"],
    "qwen3.5-moe": ["in_proj_qkv", "o_proj"],
}
# Those that refuse a divided sequence → a word of the message.
WHOLE_SEQUENCES: dict[str, str] = {"qwen3.5": "delta-rule"}

each_family = pytest.mark.parametrize("name", FAMILIES)
# The other families mix positions as one of these does.
each_mixer = pytest.mark.parametrize(
    "name", ["ministral3", "phi3-long", "olmo3", "gemma4", "qwen3.5"]
)
TOKENS = np.array(reference.TOKENS)


@pytest.fixture
def folder(name, tmp_path):
    (tmp_path / "base").mkdir()
    return reference.write_folder(tmp_path / "base", CASES[name])


@pytest.mark.slow
@each_mixer
def test_packed_documents_and_generation_equal_whole_texts(folder):
    """The texts lie on either side of the original length of LongRoPE."""
    model, texts = load_pretrained(folder, devices(), RULES), (TOKENS[0, :4], TOKENS[0, 4:11])
    prompts = np.stack([np.pad(text, (0, 7 - len(text))) for text in texts])

    @nnx.jit
    def run(model, tokens):
        first = np.array([3, 0], np.int32)
        logits, cache = model.prefill(tokens[:, :7], 10, first)
        return logits, model.decode(tokens[:, 7:], cache)[0]

    with use_rules(devices(), RULES):
        made = np.asarray(generate(model, prompts, 3, temperature=0, lengths=[4, 7]))
        short, long = (np.concatenate(x) for x in zip(texts, made, strict=True))
        after_prompt, last = run(model, np.stack([np.pad(short, (3, 0)), long]))
        packed = nnx.jit(lambda model, x, ids: model(x, segment_ids=ids))(
            model, np.concatenate([short, long])[None], np.repeat([1, 2], [7, 10])[None]
        )
    packed = np.asarray(packed)[0]
    assert_close(after_prompt, packed[[3, 13]])
    assert_close(last, packed[[6, 16]])
    np.testing.assert_array_equal(made, packed[[[3, 4, 5], [13, 14, 15]]].argmax(-1))


@pytest.mark.slow
@each_mixer
def test_a_divided_sequence_gives_the_same_logits_or_is_refused(name, folder):
    mesh, rules = devices(seq=2), RULES.replace(seq="seq")

    def run():
        changes = {"attention": "ring", "seq_order": "zigzag", "flatten_tokens": False}
        model = load_pretrained(folder, mesh, rules, **changes)
        with use_rules(mesh, rules):
            return nnx.jit(lambda model, x: model(x))(model, zigzag(TOKENS, 2))

    if name in WHOLE_SEQUENCES:
        with pytest.raises(ValueError, match=WHOLE_SEQUENCES[name]):
            run()
    else:
        logits = run()
        assert_split(logits, "seq")
        assert_close(logits, zigzag(np.array([CASES[name]["logits"]]), 2))


@pytest.mark.slow
@pytest.mark.each_value
@pytest.mark.parametrize("frozen_dtype", ["bfloat16", "int8", "nf4"])
@each_family
def test_frozen_weights_with_adapters_compute_what_is_exported(
    name, frozen_dtype, folder, tmp_path
):
    mesh = devices()
    base = load_pretrained(folder, mesh, RULES, frozen_dtype=frozen_dtype)
    model = randomised(add_lora(base, 2, targets=",".join(FAMILIES[name])))
    save_pretrained(model, tmp_path / "merged", merge_adapters=True)
    merged = load_pretrained(tmp_path / "merged", mesh, RULES)
    # Merging rounds each weight once more, and the random adapters make the logits sensitive.
    assert_close(logits_of(model, mesh, RULES), logits_of(merged, mesh, RULES), 1e-4)

    save_adapters(model, tmp_path / "adapters")
    again = load_adapters(base, tmp_path / "adapters")
    jax.tree.map(np.testing.assert_array_equal, nnx.state(model), nnx.state(again))


@pytest.mark.quick("gemma4")
@each_family
def test_the_planner_counts_the_parameters(name):
    config = read_config(CASES[name]["config"], name)[1]
    stored = sum(np.prod(shape) for shape in CASES[name]["tensors"].values())
    assert (
        config.num_params
        == stored
        == sum(one.num_elements for one in get_weight_shards(config, Layout()))
    )


def products(jaxpr):
    """The operations of all matrix products of a program."""
    total = 0
    for one in jaxpr.eqns:
        if one.primitive.name == "dot_general":
            (contracted, _), _ = one.params["dimension_numbers"]
            inner = np.prod([one.invars[0].aval.shape[dim] for dim in contracted])
            total += 2 * inner * one.outvars[0].aval.size
        inside = (x for x in one.params.values() if hasattr(x, "eqns"))
        total += one.params.get("length", 1) * sum(map(products, inside))
    return total


@pytest.mark.slow
@each_family
def test_the_planner_counts_the_products(name):
    config = read_config(CASES[name]["config"], name)[1]
    # With a capacity, experts have no padding that the planner leaves out.
    capacity = config.num_experts and 1.0
    config = dataclasses.replace(config, attention="full", capacity_factor=capacity)
    graphdef, state = abstract_model(config)
    with use_rules(devices(), RULES), nnx.use_eager_sharding(False):
        program = jax.make_jaxpr(lambda x: nnx.merge(graphdef, x).hidden(TOKENS))(state)
    case = Case(config, parse_topology("v5e:1x1"), *TOKENS.shape, Algorithm("exact"))
    forward = predict_flops(case.on_chip(Layout())).forward
    assert forward == pytest.approx(products(program), rel=0.01)


def theirs(folder):
    pytest.importorskip("torch")
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(folder, attn_implementation="eager").eval()


@pytest.mark.slow
@pytest.mark.peers
@pytest.mark.filterwarnings("ignore")
@each_family
def test_gradients_and_the_export_equal_transformers(folder, tmp_path):
    torch, mesh = pytest.importorskip("torch"), devices(fsdp=2, model=2)
    model = load_pretrained(folder, mesh, RULES)
    save_pretrained(model, tmp_path / "out")
    # Both sides round in float32 here, which doubles the usual tolerance.
    assert_close(logits_of(model, mesh, RULES), reference.logits(tmp_path / "out"), share=2e-5)

    peer, tokens = theirs(folder), torch.tensor(TOKENS)
    logits = peer(tokens[:, :-1]).logits
    torch.nn.functional.cross_entropy(logits[0], tokens[0, 1:]).backward()
    # A checkpoint of the gradients has them under the names of the files, whatever the modules are.
    for value in peer.state_dict(keep_vars=True).values():
        value.data = torch.zeros_like(value) if value.grad is None else value.grad
    peer.save_pretrained(tmp_path / "gradients")
    wanted = load_pretrained(tmp_path / "gradients", mesh, RULES)
    with use_rules(mesh, RULES):
        loss = nnx.grad(lambda model: next_token_loss(model, TOKENS[:, :-1], TOKENS[:, 1:]))
        got = nnx.merge(nnx.graphdef(model), nnx.jit(loss)(model))
    for path, stored in families.FAMILIES[model.origin.family].tensors(model.config).items():
        name = next(iter(stored.names.values()))
        assert_close(at_path(got, path)[...], at_path(wanted, path)[...], 1e-4, err_msg=name)


@pytest.mark.slow
@pytest.mark.peers
@pytest.mark.filterwarnings("ignore")
@each_family
def test_adapters_equal_peft_in_both_directions(name, folder, tmp_path):
    peft, torch, mesh = pytest.importorskip("peft"), pytest.importorskip("torch"), devices()

    def their_logits(adapters):
        with torch.no_grad():
            tuned = peft.PeftModel.from_pretrained(theirs(folder), adapters).eval()
            return tuned(input_ids=torch.tensor(TOKENS)).logits.numpy()

    config = peft.LoraConfig(r=2, task_type="CAUSAL_LM", target_modules=FAMILIES[name])
    tuned = peft.get_peft_model(theirs(folder), config)
    for own, value in tuned.named_parameters():
        if value.requires_grad:
            value.data = torch.tensor(0.3 * reference.weights(own, tuple(value.shape)))
    tuned.save_pretrained(tmp_path / "theirs")
    model = load_pretrained(folder, mesh, RULES)
    loaded = merge_lora(load_adapters(model, tmp_path / "theirs"))
    assert_close(logits_of(loaded, mesh, RULES), their_logits(tmp_path / "theirs"))

    # Only a part of a fused layer, and only one stack's layers, have some of these adapters.
    ours = randomised(add_lora(model, 2, targets="query|value|mlp.*/up|full/.*out|embed"))
    save_adapters(ours, tmp_path / "ours")
    # For Gemma 4, jdml is 6e-6 from the result in float64, and PyTorch 8e-6 to the other side.
    assert_close(logits_of(ours, mesh, RULES), their_logits(tmp_path / "ours"), share=2e-5)
