"""A small model with each form of attention that common models use, for both entry points."""

import io

import jax
import jax.numpy as jnp
import optax
from rich.console import Console

import jdml

HEADS = 4


def _compute_logits(form, q, k, table, batch):
    ids = batch["ids"][:, None, None]  # documents; 0 is padding
    positions = jnp.arange(ids.shape[-1])
    distances = positions[:, None] - positions
    mask = (distances >= 0) & (ids != 0)
    if form == "scaled-query":
        q, k = jnp.float32(q) / jnp.sqrt(7), jnp.float32(k)
    scores = jnp.einsum("bthd,bshd->bhts", q, k)
    lowest = jnp.finfo(scores.dtype).min
    match form:
        case "learned-bias":
            bias = table[abs(distances) % len(table)].transpose(2, 0, 1)[None]
            return scores + (bias + jnp.where(mask, 0, lowest))
        case "float-mask":
            return scores + batch["float_mask"][:, None, None]
        case "alibi":
            slopes = 0.5 ** jnp.arange(float(HEADS))[:, None, None]
            scores = jnp.float32(scores) + slopes * jnp.float32(positions)
        case "soft-cap":
            scores = 3 * jnp.tanh(scores / 3)
        case "computed-mask":
            blocks = jnp.cumsum(ids, axis=-1)
            mask = (blocks <= blocks.mT) & (ids != 0) & (ids == ids.mT)
        case "window":
            mask &= distances < 512
    return jnp.where(mask, scores, lowest)


def make_loss(form):
    def loss_fn(weights, batch):
        x = batch["x"]
        for *inward, outward in weights["layers"]:
            q, k, v = (jnp.einsum("btw,whd->bthd", x, w) for w in inward)
            if form == "narrow-values":
                v, outward = v[..., ::2], outward[..., ::2]
            shares = jax.nn.softmax(_compute_logits(form, q, k, weights["table"], batch))
            if form == "dropout":
                shares *= jax.random.bernoulli(jax.random.key(0), 0.9, shares.shape)
            attended = jnp.einsum("bhts,bshd->bthd", shares.astype(v.dtype), v)
            x += jnp.einsum("bthd,whd->btw", attended, outward)
        return jnp.mean(jnp.float32(x) ** 2)

    return loss_fn


def make_shapes(length, dtype, num_layers=1, batch_size=8):
    """Returns the abstract weights and batch."""
    layer = [jax.ShapeDtypeStruct((256, HEADS, 64), dtype)] * 4
    weights = {"layers": [layer] * num_layers, "table": jax.ShapeDtypeStruct((5, HEADS), dtype)}
    batch = {
        "x": jax.ShapeDtypeStruct((batch_size, length, 256), dtype),
        "ids": jax.ShapeDtypeStruct((batch_size, length), "int32"),
        "float_mask": jax.ShapeDtypeStruct((batch_size, length), dtype),
    }
    return weights, batch


def lower_and_describe(entry_point, form, length=4096, dtype="bfloat16", **options):
    """Returns the step, its program, and its message on attention, which must be true of that."""
    weights, batch = make_shapes(length, dtype)
    console = Console(file=io.StringIO(), width=999)
    loss_fn = make_loss(form)
    if entry_point == "Trainer":
        step = jdml.Trainer(weights, loss_fn, optax.sgd(1), batch, console=console, **options)
        lowered = step.lower()
    else:
        step = jdml.jit(jdml.grad(loss_fn), console=console, **options)
        lowered = step.lower(weights, batch)
    (line,) = (x for x in console.file.getvalue().splitlines() if "the attention at" in x)
    assert find_implementation(lowered) in line.partition(" of scores")[0]
    return step, lowered, line


def find_implementation(lowered):
    """Returns the words for the attention that the program contains."""
    text = lowered.as_text(debug_info=True)
    if "cudnn_fmha" in text:
        return "is fused (cuDNN)"
    if "splash_mha" in text:
        return "is fused (splash)"
    return "is fused (tiled)" if "jdml_kernel" in text else "is unfused"
