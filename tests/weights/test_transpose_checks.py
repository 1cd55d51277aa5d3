"""Kernels that fit the model in a wrong layout are refused, and right programs have a way."""

import flax.linen as nn
import jax
import numpy as np
import pytest
from flax import nnx

import jdml
from tests.weights.tensors import drawn, trainer_of


@pytest.mark.parametrize("transpose", ["^up/", ["^up/"], {"^up/": (1, 0)}])
def test_a_square_kernel_among_transposed_ones_is_refused_before_other_mistakes(transpose):
    model = {"up/kernel": drawn(4, 8), "q/kernel": drawn(4, 2, 2), "table/embedding": drawn(4, 4)}
    source = model | {"up/kernel": drawn(8, 4), "q/kernel": drawn(4, 4)}
    with pytest.raises(ValueError, match=r"square ones are not: q/kernel\. They"):
        jdml.load(model | {"new": drawn(3)}, source, transpose=transpose, reshape="^q/")
    jdml.load(model, source, transpose={"^up/": (1, 0), "^q/": (0, 1)}, reshape="^q/")


@pytest.mark.parametrize("is_scanned", [False, True])
@pytest.mark.parametrize("ending", ["", "/kernel"])
def test_square_experts_need_an_order(is_scanned, ending):
    shapes = {"up": (3, 4, 4), "down": (3, 4, 2)}
    source = {f"layers/{n}/{x}{ending}": drawn(*shapes[x]) + n for x in shapes for n in range(2)}
    expected = {name: tensor.swapaxes(1, 2) for name, tensor in source.items()}
    if is_scanned:
        layers = {x: [expected[f"layers/{n}/{x}{ending}"] for n in range(2)] for x in shapes}
        expected = {f"layers/{x}{ending}": np.stack(layers[x]) for x in shapes}
    stack = "layers" if is_scanned else None
    with pytest.raises(ValueError, match=r"square ones are not: layers/.*up.*\(0, 1, 2\)"):
        jdml.load(expected, source, stack=stack, transpose={"down": (0, 2, 1)})
    loaded = jdml.load(expected, source, stack=stack, transpose={"down|up": (0, 2, 1)})
    np.testing.assert_equal(loaded, expected)


INPUTS = drawn(1, 3, 4)


def create_nnx(outputs, flips, window=2):
    options = {"use_bias": False, "transpose_kernel": flips}
    return lambda: nnx.ConvTranspose(4, outputs, window, window, **options, rngs=nnx.Rngs(0))


def create_linen(outputs, flips):
    layer = nn.Sequential([nn.ConvTranspose(outputs, 2, 2, use_bias=False, transpose_kernel=flips)])
    return lambda: layer.init(jax.random.key(0), INPUTS)


def upsample(weight):
    """PyTorch's ``ConvTranspose1d``, with a stride as long as the window."""
    return np.einsum("nti,iow->ntwo", INPUTS, weight).reshape(1, -1, weight.shape[1])


@pytest.mark.parametrize("outputs", [4, 2])
@pytest.mark.parametrize("transpose", ["kernel", ["kernel"], {"kernel": (2, 0, 1)}, None])
@pytest.mark.parametrize(
    ("create", "name"), [(create_nnx, "kernel"), (create_linen, "params/layers_0/kernel")]
)
def test_a_transposed_convolution_needs_transpose_kernel(create, name, transpose, outputs):
    with pytest.raises(ValueError, match=f"transpose_kernel=True in the ConvTranspose of {name}"):
        jdml.load(create(outputs, False), {name: drawn(4, outputs, 2)}, transpose=transpose)


@pytest.mark.slow
def test_right_programs_with_a_transposed_convolution_load():
    weight = drawn(4, 2, 3)
    flipping = jdml.load(create_nnx(2, True, 3), {"kernel": weight}, transpose="kernel")
    order = {"kernel": (2, 0, 1)}
    flipped = create_nnx(2, False, 3)()
    arrays = jdml.load(nnx.state(flipped), {"kernel": weight[..., ::-1]}, transpose=order)
    nnx.update(flipped, arrays)
    own = jdml.load(create_nnx(2, False, 3), flipped)
    pointwise = jdml.load(create_nnx(2, False, 1), {"kernel": weight[..., :1]}, transpose=order)
    # The sums of four products differ in their order.
    for model in (flipping, flipped, own):
        np.testing.assert_allclose(model(INPUTS), upsample(weight), atol=1e-5)
    np.testing.assert_allclose(pointwise(INPUTS), upsample(weight[..., :1]), atol=1e-5)


@pytest.mark.slow
def test_both_entry_points_see_a_scanned_linen_convolution():
    class Layer(nn.Module):
        @nn.compact
        def __call__(self, x, _):
            return nn.ConvTranspose(4, 2, use_bias=False, name="up")(x), None

    class Model(nn.Module):
        @nn.compact
        def __call__(self, x):
            scan = nn.scan(
                Layer, variable_axes={"params": 0}, split_rngs={"params": True}, length=3
            )
            return scan(name="layers")(x, None)

    def create():
        return Model().init(jax.random.key(0), INPUTS)

    source = {f"params/layers/{n}/up/kernel": drawn(4, 4, 2) for n in range(3)}
    table = {"stack": "layers", "transpose": r"\d/up/"}
    step = jdml.jit(lambda model, x: jax.tree.leaves(model)[0].sum() * x.mean())
    with pytest.raises(ValueError, match="transpose_kernel=True"):
        step.init(lambda: jdml.load(create, source, **table), np.ones(8))
    with pytest.raises(ValueError, match="transpose_kernel=True"):
        trainer_of(create).load(source, **table)
