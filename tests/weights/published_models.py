"""Flax versions of published models, each with the arguments that load its weights."""

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

TO_FLAX = {r"(norm\w*|Norm|ln_.)\.weight": r"\1.scale", "weight$": "kernel", r"\.": "/"}


def attend(q, k, v, num_heads, **options):
    q, k, v = (x.reshape(*x.shape[:2], num_heads, -1) for x in (q, k, v))
    return jax.nn.dot_product_attention(q, k, v, **options).reshape(*q.shape[:2], -1)


class DistilBertLayer(nnx.Module):
    def __init__(self, rngs):
        self.q_lin, self.v_lin = (nnx.LoRALinear(768, 768, lora_rank=4, rngs=rngs) for _ in "qv")
        self.k_lin, self.out_lin = (nnx.Linear(768, 768, rngs=rngs) for _ in "ko")
        self.lin1, self.lin2 = nnx.Linear(768, 3072, rngs=rngs), nnx.Linear(3072, 768, rngs=rngs)
        self.sa_layer_norm = nnx.LayerNorm(768, epsilon=1e-12, rngs=rngs)
        self.output_layer_norm = nnx.LayerNorm(768, epsilon=1e-12, rngs=rngs)

    def __call__(self, x, mask):
        attended = attend(self.q_lin(x), self.k_lin(x), self.v_lin(x), 12, mask=mask)
        x = self.sa_layer_norm(x + self.out_lin(attended))
        return self.output_layer_norm(x + self.lin2(nnx.gelu(self.lin1(x), approximate=False)))


class DistilBert(nnx.Module):
    """A classifier with Flax's adapters on its queries and values."""

    def __init__(self):
        rngs = nnx.Rngs(0)
        self.word, self.position = (nnx.Embed(n, 768, rngs=rngs) for n in (30522, 512))
        self.LayerNorm = nnx.LayerNorm(768, epsilon=1e-12, rngs=rngs)
        self.layer = nnx.List([DistilBertLayer(rngs) for _ in range(6)])
        self.pre_classifier = nnx.Linear(768, 768, rngs=rngs)
        self.classifier = nnx.Linear(768, 2, rngs=rngs)

    def __call__(self, batch):
        ids = batch["input_ids"]
        x = self.LayerNorm(self.word(ids) + self.position(jnp.arange(ids.shape[1])))
        for layer in self.layer:
            x = layer(x, batch["attention_mask"][:, None, None] > 0)
        return self.classifier(nnx.relu(self.pre_classifier(x[:, 0])))


DISTILBERT = {
    "rename": {
        r"^distilbert\.\w+\.|(attention|ffn)\.": "",
        r"_embeddings\.weight": ".embedding",
        **TO_FLAX,
    },
    "transpose": "kernel",
    "skip": "/lora/",
}


class Gpt2Layer(nnx.Module):
    def __init__(self, rngs):
        self.ln_1, self.ln_2 = (nnx.LayerNorm(768, epsilon=1e-5, rngs=rngs) for _ in range(2))
        self.attn_attn = nnx.Linear(768, 3 * 768, rngs=rngs)
        self.attn_proj = nnx.Linear(768, 768, rngs=rngs)
        self.mlp_fc = nnx.Linear(768, 3072, rngs=rngs)
        self.mlp_proj = nnx.Linear(3072, 768, rngs=rngs)

    def __call__(self, x):
        q, k, v = jnp.split(self.attn_attn(self.ln_1(x)), 3, axis=-1)
        x += self.attn_proj(attend(q, k, v, 12, is_causal=True))
        return x + self.mlp_proj(nnx.gelu(self.mlp_fc(self.ln_2(x))))


class DistilGpt2(nnx.Module):
    def __init__(self):
        rngs = nnx.Rngs(0)
        self.wte, self.wpe = (nnx.Embed(n, 768, rngs=rngs) for n in (50257, 1024))
        self.h = nnx.List([Gpt2Layer(rngs) for _ in range(6)])
        self.ln_f = nnx.LayerNorm(768, epsilon=1e-5, rngs=rngs)

    def __call__(self, batch):
        ids = batch["input_ids"]
        x = self.wte(ids) + self.wpe(jnp.arange(ids.shape[1]))
        for layer in self.h:
            x = layer(x)
        return self.wte.attend(self.ln_f(x))


DISTILGPT2 = {
    "rename": {r"^transformer\.": "", r"\.c_": "_", r"(w.e)\.weight": r"\1.embedding", **TO_FLAX},
    "skip": "/attn/bias",  # the causal masks
}


class T5Layer(nnx.Module):
    def __init__(self, rngs):
        def linear(inputs, outputs):
            return nnx.Linear(inputs, outputs, use_bias=False, rngs=rngs)

        self.q, self.k, self.v, self.o = (linear(512, 512) for _ in range(4))
        self.wi, self.wo = linear(512, 2048), linear(2048, 512)
        self.norm0, self.norm1 = (nnx.RMSNorm(512, rngs=rngs) for _ in range(2))

    def __call__(self, x, bias, mask):
        y = self.norm0(x)
        x += self.o(attend(self.q(y), self.k(y), self.v(y), 8, bias=bias, mask=mask, scale=1.0))
        return x + self.wo(nnx.relu(self.wi(self.norm1(x))))


class T5Encoder(nnx.Module):
    def __init__(self):
        rngs = nnx.Rngs(0)
        self.shared, self.offsets = nnx.Embed(32128, 512, rngs=rngs), nnx.Embed(32, 8, rngs=rngs)
        self.block = nnx.List([T5Layer(rngs) for _ in range(6)])
        self.final_layer_norm = nnx.RMSNorm(512, rngs=rngs)

    def __call__(self, batch):
        x = self.shared(batch["input_ids"])
        offsets = np.arange(x.shape[1]) - np.arange(x.shape[1])[:, None]
        # Each direction has a bucket for each distance below 8, and then two for each doubling.
        far = 8 + (2 * np.log2(np.maximum(abs(offsets), 8) / 8)).astype(int)
        buckets = 16 * (offsets > 0) + np.where(abs(offsets) < 8, abs(offsets), far.clip(max=15))
        bias = self.offsets(buckets).transpose(2, 0, 1)[None]
        for layer in self.block:
            x = layer(x, bias, batch["attention_mask"][:, None, None] > 0)
        return self.final_layer_norm(x)


T5_ENCODER = {
    "rename": {
        r"^encoder.*relative_attention_bias": "offsets",
        r"^(shared|offsets)\.weight": r"\1.embedding",
        r"^encoder\.|layer\.\d\.(SelfAttention|DenseReluDense)\.": "",
        r"layer\.(\d)\.layer_norm": r"norm\1",
        **TO_FLAX,
    },
    "transpose": "kernel",
    "skip": "^decoder/",
}


class VaeBlock(nnx.Module):
    def __init__(self, inputs, outputs, rngs):
        self.norm1, self.norm2 = (nnx.GroupNorm(n, rngs=rngs) for n in (inputs, outputs))
        self.conv1 = nnx.Conv(inputs, outputs, (3, 3), rngs=rngs)
        self.conv2 = nnx.Conv(outputs, outputs, (3, 3), rngs=rngs)
        if inputs != outputs:
            self.conv_shortcut = nnx.Conv(inputs, outputs, (1, 1), rngs=rngs)

    def __call__(self, x):
        y = self.conv2(nnx.silu(self.norm2(self.conv1(nnx.silu(self.norm1(x))))))
        return y + (x if x.shape == y.shape else self.conv_shortcut(x))


class VaeEncoder(nnx.Module):
    """Maps images to the means of the latents of Stable Diffusion's autoencoder."""

    def __init__(self, widths=(128, 256, 512, 512)):
        rngs, width = nnx.Rngs(0), widths[-1]
        self.conv_in = nnx.Conv(3, widths[0], (3, 3), rngs=rngs)
        self.down_blocks = nnx.List()
        for inputs, outputs in zip((widths[0], *widths), widths, strict=False):
            layers = [VaeBlock(inputs, outputs, rngs), VaeBlock(outputs, outputs, rngs)]
            if len(self.down_blocks) < len(widths) - 1:
                layers.append(nnx.Conv(outputs, outputs, (3, 3), 2, rngs=rngs))
            self.down_blocks.append(nnx.List(layers))
        self.mid_block = nnx.List([VaeBlock(width, width, rngs) for _ in range(2)])
        self.q, self.k, self.v, self.o = (nnx.Linear(width, width, rngs=rngs) for _ in range(4))
        self.group_norm, self.conv_norm_out = (nnx.GroupNorm(width, rngs=rngs) for _ in range(2))
        self.conv_out = nnx.Conv(width, 8, (3, 3), rngs=rngs)
        self.quant_conv = nnx.Conv(8, 8, (1, 1), rngs=rngs)

    def __call__(self, images):
        x = self.conv_in(images)
        for layers in self.down_blocks:
            x = nnx.Sequential(*layers)(x)
        x = self.mid_block[0](x)
        y = self.group_norm(x).reshape(len(x), -1, x.shape[-1])
        x += self.o(attend(self.q(y), self.k(y), self.v(y), 1)).reshape(x.shape)
        x = nnx.silu(self.conv_norm_out(self.mid_block[1](x)))
        return self.quant_conv(self.conv_out(x))[..., :4]


VAE_ENCODER = {
    "rename": {
        r"^encoder\.(mid_block\.attentions\.0\.)?|resnets\.": "",
        r"downsamplers\.0\.conv": "2",
        # The attention has had two sets of names.
        r"^(proj_attn|to_out\.0)": "o",
        r"^(?:to_)?(q|k|v)(uery|ey|alue)?\.": r"\1.",
        **TO_FLAX,
    },
    "transpose": "kernel",
    "skip": "^decoder/|^post_quant",
}
