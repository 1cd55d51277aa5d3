"""If there are fewer names than dims, they apply to the first dims, except for stacked dims."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import optax
import pytest
from flax import nnx
from flax.training.train_state import TrainState
from jax.sharding import PartitionSpec as P

from jdml.sharding import Rules, check, constrain, infer_fsdp, init, make_mesh, specs, use_rules
from jdml.sharding.paths import leaves_with_paths

RULES = Rules(embed="fsdp", kv="model")


@pytest.fixture(scope="module")
def mesh():
    return make_mesh({"data": 2, "fsdp": 2, "model": 2})


def leaf(*shape):
    return jax.ShapeDtypeStruct(shape, jnp.float32)


def variable(*shape, names=("embed", "kv")):
    return nnx.Param(leaf(*shape), out_sharding=names, eager_sharding=False)


def found(tree, mesh, rules=RULES):
    return dict(leaves_with_paths(specs(tree, mesh, rules)))


def test_linen_attention_kernels_lie_as_flax_means_them(mesh):
    kernel = nn.with_logical_partitioning(nn.initializers.ones, ("embed", "kv"))
    attention = nn.MultiHeadDotProductAttention(4, kernel_init=kernel, use_bias=False)
    variables = jax.eval_shape(attention.init, jax.random.key(0), jnp.ones((1, 2, 8)))
    pairs = [("embed", "fsdp"), ("kv", "model")]
    flax = nn.logical_to_mesh_sharding(nn.get_partition_spec(variables), mesh, pairs)
    assert found(variables, mesh) == {path: x.spec for path, x in leaves_with_paths(flax)}


def test_nnx_names_are_of_the_first_dims_unless_the_module_was_stacked(mesh):
    single = {"kernel": variable(64, 4, 16), "bias": nnx.Param(leaf(4, 16))}
    assert found(single, mesh)["kernel"] == P("fsdp", "model")
    stacked = {"kernel": variable(3, 4, 16), "bias": nnx.Param(leaf(3, 16))}
    assert found(stacked, mesh)["kernel"] == P(None, "fsdp", "model")


@pytest.mark.parametrize("by_path", [True, False])
def test_refused_where_nothing_tells(mesh, by_path):
    rules = RULES.for_paths({"kernel": ("embed", "kv")}) if by_path else RULES
    tree = {"query": {"kernel": leaf(64, 4, 16) if by_path else variable(64, 4, 16)}}
    hint = "Name every dim" if by_path else "PARTITION_NAME"
    with pytest.raises(ValueError, match=rf"query/kernel: 2 names .*{hint}.*'kv', None\) or \(N"):
        specs(tree, mesh, rules)


def test_an_ellipsis_stands_for_the_other_dims(mesh):
    rules = RULES.for_paths({"a": (..., "embed", "kv"), "b": ("embed", ..., "kv")})
    tree = {"a": leaf(3, 4, 8), "b": leaf(4, 3, 3, 8)}
    assert specs(tree, mesh, rules) == {
        "a": P(None, "fsdp", "model"),
        "b": P("fsdp", None, None, "model"),
    }
    with pytest.raises(ValueError, match=r"a: names .* one \.\.\. for the others"):
        specs({"a": leaf(4)}, mesh, rules)


def test_inference_takes_names_that_the_rules_do_not_know_for_none(mesh):
    tree = {"a": variable(4, 8), "b": variable(4, 8, names=(None, "data")), "c": leaf(8)}
    assert found(tree, mesh, infer_fsdp(1)) == {
        "a": P(None, "fsdp"),
        "b": P(None, "data"),
        "c": P("fsdp"),
    }
    with pytest.raises(ValueError, match="unknown logical name 'kv'"):
        specs(tree, mesh, Rules(embed="fsdp").infer_fsdp())


@pytest.mark.slow
def test_a_train_state_whose_optimiser_is_made_inside_on_an_explicit_mesh():
    explicit = jax.make_mesh(
        (4, 2), ("fsdp", "model"), axis_types=(jax.sharding.AxisType.Explicit,) * 2
    )
    dense = nn.Dense(8)

    def create(key):
        params = dense.init(key, jnp.ones((1, 4)))["params"]
        return TrainState.create(apply_fn=dense.apply, params=params, tx=optax.adam(1e-3))

    rules = infer_fsdp(min_size=8)
    state = init(create, explicit, rules, jax.random.key(0))
    assert state.opt_state[0].mu["kernel"].sharding.spec == P(None, "fsdp")
    check(state, specs(state, explicit, rules), explicit)
    with use_rules(explicit, Rules(mlp="model")):
        pinned = jax.jit(lambda x: constrain(x, None, "mlp"))(state.params["kernel"])
    assert pinned.sharding.spec == P(None, "model")


def test_the_state_of_an_optimiser_lies_like_the_model_beside_it(mesh):
    def create(key):
        names = {"out_sharding": ("embed", "kv")}
        model = nnx.LinearGeneral(8, (4, 2), rngs=nnx.Rngs(key), kernel_metadata=names)
        tx = optax.adafactor(1e-3, min_dim_size_to_factor=2)
        return model, nnx.Optimizer(model, tx, wrt=nnx.Param)

    with nnx.use_eager_sharding(False):
        abstract = nnx.eval_shape(lambda: create(jax.random.key(0)))
    flat = found(abstract, mesh)
    assert flat["0/kernel"] == P("fsdp", "model")
    # the second of three dims was removed
    assert flat["1/opt_state/0/v_col/kernel"] == P("fsdp", None)


def test_a_plain_array_of_a_module_is_initialized_and_sharded(mesh):
    class Plain(nnx.Module):
        def __init__(self, key):
            self.w = jax.random.normal(key, (8, 8))

    model = init(Plain, mesh, infer_fsdp(1), jax.random.key(0))
    assert "fsdp" in model.w.sharding.spec
    assert (model.w == Plain(jax.random.key(0)).w).all()
