"""One layer of experts with a capacity limit in several forms, as ``(weights, x) -> loss``."""

import jax
import jax.numpy as jnp

Weights = dict[str, jax.Array]


def weight_shapes(experts: int, width: int, hidden: int) -> dict[str, jax.ShapeDtypeStruct]:
    shapes = {
        "input": (width, width),
        "router": (width, experts),
        "up": (experts, width, hidden),
        "down": (experts, hidden, width),
    }
    return {name: jax.ShapeDtypeStruct(shape, "float32") for name, shape in shapes.items()}


def route(w: Weights, x: jax.Array, chosen: int = 2) -> tuple[jax.Array, ...]:
    """Returns the tokens, and the gates and the experts that each chooses."""
    x = x @ w["input"]
    return x, *jax.lax.top_k(jax.nn.softmax(x @ w["router"]), chosen)


def mlp(w: Weights, buffers: jax.Array) -> jax.Array:
    hidden = jnp.tanh(jnp.einsum("...ecd,edh->...ech", buffers, w["up"]))
    return jnp.einsum("...ech,ehd->...ecd", hidden, w["down"])


def one_hot(w: Weights, x: jax.Array) -> jax.Array:
    """Each sequence has its own capacity."""
    x, gates, chosen = route(w, x, 1)
    assigned = jax.nn.one_hot(chosen[..., 0], len(w["up"]), dtype=int)
    slots = jax.nn.one_hot(assigned.cumsum(1) * assigned - 1, 2 * x.shape[1] // len(w["up"]))
    outputs = mlp(w, jnp.einsum("bsec,bsd->becd", slots, x))
    return jnp.mean((x + jnp.einsum("bsec,becd->bsd", slots, outputs) * gates) ** 2)


def assign(
    w: Weights, x: jax.Array, chosen: int
) -> tuple[jax.Array, jax.Array, jax.Array, jax.Array, int]:
    """Returns tokens, gates, each choice's expert and position there, and the global capacity."""
    x, gates, experts = route(w, x.reshape(-1, x.shape[-1]), chosen)
    assigned = jax.nn.one_hot(experts.ravel(), len(w["up"]), dtype=int)
    positions = (assigned.cumsum(0) * assigned).sum(1).reshape(experts.shape) - 1
    return x, gates, experts, positions, 5 * experts.size // (4 * len(w["up"]))


def scattered(w: Weights, x: jax.Array) -> jax.Array:
    """Top-1 routing into ``[experts, capacity, width]``."""
    x, gates, experts, positions, capacity = assign(w, x, 1)
    slots = experts[:, 0], positions[:, 0]
    buffers = jnp.zeros((len(w["up"]), capacity, x.shape[1])).at[slots].add(x, mode="drop")
    return jnp.mean((x + mlp(w, buffers).at[slots].get(mode="fill", fill_value=0) * gates) ** 2)


def scattered_twice(w: Weights, x: jax.Array) -> jax.Array:
    """Top-2 routing, with a ``set`` for each choice."""
    x, gates, experts, positions, capacity = assign(w, x, 2)
    buffers = jnp.zeros((len(w["up"]), capacity, x.shape[1]))
    for i in range(2):
        buffers = buffers.at[experts[:, i], positions[:, i]].set(x, mode="drop")
    outputs = mlp(w, buffers).at[experts, positions].get(mode="fill", fill_value=0)
    return jnp.mean((x + (outputs * gates[..., None]).sum(1)) ** 2)


def flattened(w: Weights, x: jax.Array) -> jax.Array:
    """One buffer of ``experts × capacity`` rows, with an extra row for the dropped tokens."""
    x, gates, experts, positions, capacity = assign(w, x, 2)
    size, width = len(w["up"]) * capacity, x.shape[1]
    slots = jnp.where(positions < capacity, experts * capacity + positions, size).ravel()
    buffers = jnp.zeros((size + 1, width)).at[slots].add(jnp.repeat(x, 2, axis=0))
    outputs = mlp(w, buffers[:-1].reshape(-1, capacity, width)).reshape(size, width)
    outputs = jnp.concatenate([outputs, jnp.zeros((1, width))])[slots].reshape(-1, 2, width)
    return jnp.mean((x + (outputs * gates[..., None]).sum(1)) ** 2)


def indexed(w: Weights, x: jax.Array) -> jax.Array:
    """A scatter finds the token and the gate of each slot, and a gather fetches the tokens."""
    x, gates, experts, positions, capacity = assign(w, x, 2)
    empty = jnp.zeros((len(w["up"]), capacity))
    tokens = empty.astype(int).at[experts, positions].set(jnp.arange(len(x))[:, None], mode="drop")
    gates = empty.at[experts, positions].add(gates, mode="drop")
    return jnp.mean(x.at[tokens].add(mlp(w, x[tokens]) * gates[..., None]) ** 2)


def indexed_flat(w: Weights, x: jax.Array) -> jax.Array:
    """The same with flat indices, in which an empty slot refers to an extra row of zeros."""
    x, gates, experts, positions, capacity = assign(w, x, 2)
    size, width = len(w["up"]) * capacity, x.shape[1]
    slots = jnp.where(positions < capacity, experts * capacity + positions, size)
    tokens = jnp.full(size, len(x)).at[slots].set(jnp.arange(len(x))[:, None], mode="drop")
    buffers = jnp.pad(x, ((0, 1), (0, 0)))[tokens].reshape(-1, capacity, width)
    outputs = mlp(w, buffers).reshape(size, width).at[slots].get(mode="fill", fill_value=0)
    return jnp.mean((x + (outputs * gates[..., None]).sum(1)) ** 2)


def per_sequence(w: Weights, x: jax.Array) -> jax.Array:
    """Scatters into buffers of each sequence's own."""
    return jax.vmap(scattered, (None, 0))(w, x).mean()


SHARED_BUFFERS = (scattered, scattered_twice, flattened, indexed, indexed_flat)
FORMS = {form.__name__: form for form in (one_hot, per_sequence, *SHARED_BUFFERS)}
