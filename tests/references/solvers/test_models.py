"""Parts of models that come from papers: routers with gradients and losses, and initial weights."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from jdml.kernels.experts import balance_of, route
from jdml.models import ResNet, ResNetConfig, Transformer
from jdml.models.transformer.presets import gpt2

TOKENS, EXPERTS, WIDTH = 40, 5, 3


def softmax(x):
    x = np.exp(x - x.max(-1, keepdims=True))
    return x / x.sum(-1, keepdims=True)


def routed(logits, outputs, k, order):
    """``y`` [tokens, width], and the gradient of ``Σ y · pull`` for the logits, token by token."""
    pull = np.cos(np.arange(TOKENS * WIDTH)).reshape(TOKENS, WIDTH)
    y, slopes = np.zeros((TOKENS, WIDTH)), np.zeros_like(logits)
    for t, h in enumerate(logits):
        best = np.argsort(-h, kind="stable")[:k]
        gains = outputs[t] @ pull[t]  # the derivative with respect to the weight of each expert
        p = softmax(h)
        if order == "softmax_then_top_k" or k == 1:
            y[t] = (p[best] if order == "softmax_then_top_k" else np.ones(1)) @ outputs[t, best]
            for e in best:  # ∂p_e/∂h = p_e (1_e - p)
                slopes[t] += gains[e] * p[e] * ((np.arange(EXPERTS) == e) - p)
        else:
            p = softmax(h[best])
            y[t] = p @ outputs[t, best]
            slopes[t, best] = p * (gains[best] - p @ gains[best])
    return pull, y, slopes


@pytest.mark.slow
@pytest.mark.parametrize("order", ["top_k_then_softmax", "softmax_then_top_k"])
@pytest.mark.parametrize("k", [1, 2])
def test_routers_of_switch_and_mixtral(k, order):
    """Fedus et al. 2021, (1) and (2); Jiang et al. 2024, (1); logits up to 60 apart, and equal."""
    rng = np.random.default_rng(k)
    logits = rng.normal(size=(TOKENS, EXPERTS)) * rng.choice([1e-3, 1, 15], (TOKENS, 1))
    logits[0], outputs = 0.0, rng.normal(size=(TOKENS, EXPERTS, WIDTH))
    pull, wanted, slopes = routed(logits, outputs, k, order)

    def loss(logits):
        routing = route(logits, k, order)
        chosen = jnp.take_along_axis(jnp.asarray(outputs), routing.experts[..., None], 1)
        y = jnp.sum(routing.weights[..., None] * chosen, 1)
        return jnp.sum(y * pull), y

    found, y = jax.jit(jax.grad(loss, has_aux=True))(jnp.float32(logits))
    # float32 rounding errors of sums with at most five terms
    np.testing.assert_allclose(y, wanted, atol=2e-6)
    np.testing.assert_allclose(found, slopes, atol=2e-6)


def test_balancing_losses():
    """Fedus 2021, (4) to (6); Shazeer 2017, (6) and (7); Zoph 2022, (5); one preferred expert."""
    logits = np.random.default_rng(0).normal([4, 0, 0, 0, -9], size=(TOKENS, EXPERTS))
    p = softmax(logits)
    best = logits.argmax(1)
    f = np.array([(best == e).mean() for e in range(EXPERTS)])
    importance = np.array([p[best == e, e].sum() for e in range(EXPERTS)])
    found = jax.jit(lambda x: balance_of(route(x, 1, "softmax_then_top_k")))(jnp.float32(logits))
    assert float(found.load_balance) == pytest.approx(EXPERTS * f @ p.mean(0), rel=1e-5)
    wanted = (importance.std() / importance.mean()) ** 2
    assert float(found.importance) == pytest.approx(wanted, rel=1e-5)
    wanted = np.mean(np.log(np.exp(logits).sum(1)) ** 2)
    assert float(found.router_z) == pytest.approx(wanted, rel=1e-5)


def deviations(make):
    """The standard deviation of each parameter, by path."""
    state = jax.jit(lambda: nnx.state(make()))()
    return {
        "/".join(map(str, path)): float(jnp.std(v[...])) for path, v in nnx.to_flat_state(state)
    }


@pytest.mark.slow
def test_gpt2_starts_as_openais():
    """OpenAI's ``model.py``: 0.02, positions 0.01; residual layers divided by √N (the paper)."""
    config = gpt2(num_layers=8, vocab_size=500, embed_dim=256, num_heads=4, num_kv_heads=4)
    found = deviations(lambda: Transformer(config, rngs=nnx.Rngs(0)))
    wanted = {"embed/embedding": 0.02, "positions/table": 0.01}
    wanted |= {f"layers/attention/{name}/kernel": 0.02 for name in ("query", "key", "value")}
    wanted |= {"layers/attention/out/kernel": 0.005, "layers/mlp/up/kernel": 0.02}
    wanted |= {"layers/mlp/down/kernel": 0.005}
    kernels = {k: v for k, v in found.items() if v > 0}
    assert kernels == pytest.approx(wanted, rel=0.01)  # from at least 128,000 draws


@pytest.mark.slow
def test_residual_networks_start_as_he_et_al_have_them():
    """He et al. 2015, (14): the variance is 2 divided by the fan out."""
    config = ResNetConfig(depths=(1, 1), width=64, num_classes=10)
    state = jax.jit(lambda: nnx.state(ResNet(config, rngs=nnx.Rngs(0))))()
    kernels = [v[...] for path, v in nnx.to_flat_state(state) if v[...].ndim == 4]
    assert len(kernels) == 6
    for kernel in kernels:
        fan_out = kernel.shape[0] * kernel.shape[1] * kernel.shape[3]
        assert float(jnp.std(kernel)) == pytest.approx((2 / fan_out) ** 0.5, rel=0.03)
