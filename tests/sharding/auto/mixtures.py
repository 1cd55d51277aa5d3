"""One layer of a mixture of experts in several forms, as ``(weights, x) -> loss``."""

import jax
import jax.numpy as jnp
import numpy as np

from jdml.rewrite.ragged.primitive import grouped_dot
from jdml.tracing.ragged import GROUP, ROW, RaggedIndices


def weight_shapes(experts, width, hidden):
    shapes = {
        "input": (width, width),
        "router": (width, experts),
        "up": (experts, width, hidden),
        "down": (experts, hidden, width),
    }
    return {name: jax.ShapeDtypeStruct(shape, "float32") for name, shape in shapes.items()}


def draw(shapes):
    random = np.random.default_rng(0)
    return jax.tree.map(lambda x: random.normal(0, 0.3, x.shape).astype(np.float32), shapes)


def route(w, x, chosen=2):
    """Returns the tokens, and the gates and the experts that each chooses."""
    x = x @ w["input"]
    return x, *jax.lax.top_k(jax.nn.softmax(x @ w["router"]), chosen)


def mlp(w, buffers):
    hidden = jnp.tanh(jnp.einsum("...ecd,edh->...ech", buffers, w["up"]))
    return jnp.einsum("...ech,ehd->...ecd", hidden, w["down"])


def one_hot(w, x):
    """Each sequence has its own capacity."""
    x, gates, chosen = route(w, x, 1)
    assigned = jax.nn.one_hot(chosen[..., 0], len(w["up"]), dtype=int)
    slots = jax.nn.one_hot(assigned.cumsum(1) * assigned - 1, 2 * x.shape[1] // len(w["up"]))
    outputs = mlp(w, jnp.einsum("bsec,bsd->becd", slots, x))
    return jnp.mean((x + jnp.einsum("bsec,becd->bsd", slots, outputs) * gates) ** 2)


def grouped(w, x):
    x, gates, chosen = route(w, x.reshape(-1, x.shape[-1]), 1)

    def times(rows, kernels):
        return grouped_dot(
            rows,
            kernels,
            chosen[:, 0],
            indices=RaggedIndices((ROW, "in"), (GROUP, "in", "out"), (ROW, "out"), (ROW,)),
            num_groups=len(kernels),
            is_sorted=False,
            platform="cpu",
            precision=None,
            preferred_element_type=rows.dtype,
        )

    return jnp.mean((x + times(jnp.tanh(times(x, w["up"])), w["down"]) * gates) ** 2)
