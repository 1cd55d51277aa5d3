"""The configuration of a decoder, which is checked when it is created."""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields, is_dataclass
from typing import Any, Literal, get_args, get_origin, get_type_hints

import jax.numpy as jnp

from jdml._checks import check_number
from jdml.kernels.experts.routing import Order
from jdml.models.transformer import counts
from jdml.models.transformer.rotary import RopeScaling
from jdml.models.transformer.stacks import Stack, stacks_of
from jdml.models.transformer.variants import (
    BlockParts,
    DeltaLayers,
    GlobalHeads,
    Multipliers,
    SharedKeys,
    check_count,
)

Dtype = Literal["float32", "bfloat16", "float16"]
Remat = Literal["none", "dots", "full", "offload_dots", "offload_full"]
Matmul = Literal["dtype", "fp8", "fp8_emulated"]
Norm = Literal["rms", "rms_zero_centered", "layer"]
Positions = Literal["rotary", "learned"]
Mlp = Literal["swiglu", "geglu", "gelu"]
AttentionBias = Literal["none", "qkv", "all"]
Attention = Literal["auto", "full", "xla", "cudnn", "ring", "ulysses", "gather"]
DIVIDED = ("ring", "ulysses", "gather")  # the algorithms that support a sharded sequence
AT_ONCE = ("full", "xla")  # the algorithms that store all scores
SeqOrder = Literal["contiguous", "zigzag"]

_COUNTS = (
    "vocab_size",
    "num_layers",
    "embed_dim",
    "num_heads",
    "num_kv_heads",
    "head_dim",
    "mlp_dim",
    "max_seq_len",
    "attention_block",
)
_POSITIVE_OR_NONE = ("attention_scale", "attention_softcap", "logit_softcap", "window_rope_base")


@dataclass(frozen=True)
class TransformerConfig:
    """Configuration of a decoder with grouped-query attention, by default like Llama.

    ``norm="layer", positions="learned", mlp="gelu", bias=True`` gives the architecture of GPT-2.
    The default sizes are a byte-level model with 0.85 million parameters; ``presets`` has published
    models.

    Args:
      vocab_size: number of token ids.
      num_layers: number of layers.
      embed_dim: width of the residual stream.
      num_heads: query heads.
      num_kv_heads: key and value heads; ``num_heads / num_kv_heads`` queries share one.
      head_dim: width of a head; must be an even number with rotary positions.
      mlp_dim: width of the MLP's hidden layer.
      max_seq_len: longest sequence accepted, in tokens; also the number of learned positions.
      norm: ``"rms"`` or ``"layer"``, before attention, before the MLP and before the head;
        ``"rms_zero_centered"`` multiplies by ``1 + scale`` (Gemma).
      post_norms: additional norms of the outputs of attention and MLP, before they are added to the
        residual stream (Gemma).
      query_key_norm: a norm of every query and key head, before rotary positions (Qwen3).
      positions: ``"rotary"``, in queries and keys; ``"learned"``, added to the tokens' embeddings.
      mlp: ``"swiglu"``, with a gate; ``"geglu"``, with a gate of GELU; ``"gelu"``, without one (the
        tanh form of GELU).
      num_experts: number of experts, each ``mlp_dim`` wide, in place of the MLP; None for a single
        MLP without a router.
      experts_per_token: number of experts that process a token.
      capacity_factor: each expert processes at most ``⌈capacity_factor · experts_per_token · seq /
        num_experts⌉`` tokens of a sequence (with ``segment_ids``: of each document, with its length
        for ``seq``), and other choices are dropped; None drops none.
      shared_experts: number of additional experts that process all tokens.
      shared_gate: multiplies the output of the shared experts by ``sigmoid(x @ gate)`` (Qwen2).
      router: how logits become weights: softmax over those of the chosen experts (Mixtral), or over
        all (Switch).
      balance_weight, importance_weight, z_weight: weights of the routers' losses in
        ``training_loss``, which are means over layers. To use a coefficient for the sum over
        layers, multiply it by ``num_layers``.
      bias: projections and LayerNorm have biases; the head and RMSNorm never do.
      attention_bias: which of attention's projections have biases: ``"none"``, ``"qkv"`` (all but
        the last, Qwen2) or ``"all"``; None for the value of ``bias``.
      causal: whether tokens only attend to themselves and earlier tokens; False gives an encoder.
      attention: the algorithm for attention. ``"auto"`` selects the best one for the devices
        (``forms.py``). ``"full"`` computes all scores at once. ``"xla"`` uses
        ``jax.nn.dot_product_attention``, and ``"cudnn"`` cuDNN's flash attention on NVIDIA GPUs.
        ``"ring"``, ``"ulysses"`` and ``"gather"`` compute scores in tiles and support sequences
        that are sharded over a mesh axis (``jdml.models.attention``).
      seq_order: ``"zigzag"`` if tokens and targets are in this order (see ``zigzag``), for equal
        work on all devices of a ring.
      attention_block: largest number of positions in a tile of scores, also in the TPU kernel.
        cuDNN stores no scores and needs no such limit.
      window: a token attends to itself and the ``window - 1`` tokens before it; None for all.
      window_layers: which layers have the window, repeated over the depth: ``(True, False)`` is
        every other layer, from the first on.
      attention_scale: scores are ``q kᵀ`` times this; None is ``1 / sqrt(head_dim)``.
      attention_softcap: scores become ``cap · tanh(score / cap)``; None does not change them.
      logit_softcap: the same for the logits of the head.
      rope_base: base of the rotary angles; the slowest one completes a turn in about
        ``2π · rope_base`` positions.
      rope_scaling: scaling of the rotary angles for longer sequences; None for none.
      rope_layers: which layers use rotary positions, repeated over the depth (SmolLM3).
      window_rope_base: ``rope_base`` for layers with a window, to which ``rope_scaling`` then does
        not apply (Gemma 3); None for the same as in other layers.
      scale_embeddings: token vectors are multiplied by ``sqrt(embed_dim)`` (Gemma).
      norm_epsilon: added to the mean square in RMSNorm, to the variance in LayerNorm.
      tie_embeddings: whether the head uses the transposed embedding instead of its own kernel.
      dropout: dropout rate after the embedding and on each residual branch, if a key is passed.
      dtype: dtype of activations and matmuls; parameters, norms, softmax and loss are
        float32. ``"float16"`` needs ``jdml.train.dynamic_loss_scale``, ``"bfloat16"`` does not.
      matmul: ``"fp8"`` uses 8-bit floats for the matmuls of attention and MLP with parameters
        (``fp8.py``), if the devices support them. ``"fp8_emulated"`` rounds in the same way on any
        device. Scores, routed experts and the head use ``dtype``.
      remat: rematerialization, or what the backward pass recomputes. ``"none"``: nothing.
        ``"dots"``: everything except matmuls with parameters. ``"full"``: every layer from its
        input. ``"offload_dots"`` and ``"offload_full"`` keep the saved activations in host memory
        (``remat.py``). On CPU ``"dots"`` is the fastest for scanned layers, because it moves a
        third of the memory, and ``"none"`` for unrolled ones.
      unroll: whether to unroll the loop over layers; compilation time then grows with depth.
        Parameters are stacked in both cases, so checkpoints are compatible.
      flatten_tokens: whether to project ``[batch * seq, in]`` instead of ``[batch, seq, in]``. On
        CPU this halves the time of a layer, because gradients of kernels then need no transposed
        copies. Set it to False if a mesh axis shards ``seq``, because the merged dim would be
        gathered.
      init_std: initial standard deviation of kernels and embedding tables (for exceptions see
        ``Transformer``); None derives it from the shape of each.
      parts, multipliers, global_heads, shared_keys, delta: options of particular model families
        (``variants.py``). With the last three, layers differ in their parameters (``stacks``).
    """

    vocab_size: int = 256
    num_layers: int = 4
    embed_dim: int = 128
    num_heads: int = 4
    num_kv_heads: int = 2
    head_dim: int = 32
    mlp_dim: int = 384
    max_seq_len: int = 2048
    norm: Norm = "rms"
    post_norms: bool = False
    query_key_norm: bool = False
    positions: Positions = "rotary"
    mlp: Mlp = "swiglu"
    num_experts: int | None = None
    experts_per_token: int = 2
    capacity_factor: float | None = None
    shared_experts: int = 0
    shared_gate: bool = False
    router: Order = "top_k_then_softmax"
    balance_weight: float = 0.01
    importance_weight: float = 0.0
    z_weight: float = 0.001
    bias: bool = False
    attention_bias: AttentionBias | None = None
    causal: bool = True
    attention: Attention = "auto"
    seq_order: SeqOrder = "contiguous"
    attention_block: int = 512
    window: int | None = None
    window_layers: tuple[bool, ...] = (True,)
    attention_scale: float | None = None
    attention_softcap: float | None = None
    logit_softcap: float | None = None
    rope_base: float = 10_000.0
    rope_scaling: RopeScaling | None = None
    rope_layers: tuple[bool, ...] = (True,)
    window_rope_base: float | None = None
    scale_embeddings: bool = False
    norm_epsilon: float = 1e-6
    tie_embeddings: bool = False
    dropout: float = 0.0
    dtype: Dtype = "float32"
    matmul: Matmul = "dtype"
    remat: Remat = "dots"
    unroll: bool = False
    flatten_tokens: bool = True
    init_std: float | None = None
    parts: BlockParts = field(default_factory=BlockParts)
    multipliers: Multipliers = field(default_factory=Multipliers)
    global_heads: GlobalHeads | None = None
    shared_keys: SharedKeys | None = None
    delta: DeltaLayers | None = None

    def __post_init__(self) -> None:
        for name in _COUNTS:
            check_count(name, getattr(self, name))
        if self.num_heads % self.num_kv_heads:
            raise ValueError(
                f"num_heads={self.num_heads} must be a multiple of num_kv_heads="
                f"{self.num_kv_heads}: each key head serves the same number of query heads"
            )
        if self.positions == "rotary" and self.head_dim % 2:
            raise ValueError(
                "head_dim must be even, because rotary position embeddings rotate pairs; got "
                f"{self.head_dim}"
            )
        for name in ("rope_base", "norm_epsilon", *_POSITIVE_OR_NONE):
            check_number("", name, getattr(self, name), above=0, optional=name in _POSITIVE_OR_NONE)
        check_number("", "init_std", self.init_std, above=0, optional=True)
        if not 0 <= self.dropout < 1:
            raise ValueError(f"dropout must lie in [0, 1), got {self.dropout!r}")
        # A field annotated with a Literal must have one of the listed values.
        choices = {x.name: get_args(x.type) for x in fields(self) if get_origin(x.type) is Literal}
        choices["attention_bias"] = (None, *get_args(AttentionBias))
        for name, allowed in choices.items():
            if getattr(self, name) not in allowed:
                raise ValueError(f"{name} must be one of {allowed}, got {getattr(self, name)!r}")
        if self.attention not in DIVIDED and self.seq_order == "zigzag":
            raise ValueError(
                "seq_order='zigzag' needs attention='ring', 'gather' or 'ulysses'; "
                f"attention={self.attention!r} expects positions in their original order"
            )
        if self.attention == "cudnn" and self.dtype == "float32":
            raise ValueError(
                "attention='cudnn' does not support float32: set dtype='bfloat16' or 'float16', or "
                "attention='xla'"
            )
        if self.attention in DIVIDED and self.flatten_tokens:
            raise ValueError(
                f"attention={self.attention!r} is for a sharded sequence, which flatten_tokens "
                "would gather; set flatten_tokens=False"
            )

        self._check_layers()
        self._check_experts()
        self._check_parts()
        self._check_delta()
        if self.global_heads or self.shared_keys:
            stacks_of(self)  # checks the sizes of each stack

    def _check_parts(self) -> None:
        parts, scaling = self.parts, self.rope_scaling
        if parts.norm_across_heads and not self.query_key_norm:
            raise ValueError("parts.norm_across_heads needs query_key_norm=True; set it too")
        if parts.dense_mlp_dim and (self.num_experts is None or self.shared_experts):
            raise ValueError(
                f"parts.dense_mlp_dim={parts.dense_mlp_dim} is an MLP beside routed experts, in "
                "place of shared ones: set num_experts, and shared_experts=0"
            )
        if self.positions != "rotary":
            return
        if self.rope_dim % 2 or not self.rope_dim:
            raise ValueError(
                f"parts.rope_share={parts.rope_share} of head_dim={self.head_dim} is "
                f"{self.rope_dim} dims; expected a positive even number, because pairs are rotated"
            )
        if (
            scaling
            and scaling.kind == "longrope"
            and 2 * len(scaling.long_factors) != self.rope_dim
        ):
            raise ValueError(
                f"rope_scaling has {len(scaling.long_factors)} factors; expected one for each of "
                f"the {self.rope_dim // 2} rotated pairs"
            )

    def _check_delta(self) -> None:
        if not any(self.has_delta):
            return
        if self.attention in DIVIDED:
            raise ValueError(
                f"attention={self.attention!r} is for a sharded sequence, but gated delta-rule "
                "layers (delta) need unsharded ones; use attention='auto'"
            )
        if not self.causal or self.global_heads or self.shared_keys:
            raise ValueError(
                "gated delta-rule layers (delta) need causal=True, global_heads=None and "
                f"shared_keys=None; got {self.causal}, {self.global_heads} and {self.shared_keys}"
            )

    def _check_layers(self) -> None:
        window = self.window
        if window is not None:
            check_count("window", window)
            if not self.causal:
                raise ValueError(
                    f"window={window} counts preceding positions, so it needs causal=True"
                )
        for name in ("window_layers", "rope_layers"):
            value = getattr(self, name)
            if not (isinstance(value, tuple) and value and all(type(x) is bool for x in value)):
                raise ValueError(f"{name} must be a tuple of one or more bools, got {value!r}")
        if self.attention_softcap is not None and self.attention in ("xla", "cudnn"):
            raise ValueError(
                f"attention={self.attention!r} does not support "
                f"attention_softcap={self.attention_softcap!r}: set attention='auto', or "
                "attention_softcap=None"
            )

    def _check_experts(self) -> None:
        if self.num_experts is not None:
            check_count("num_experts", self.num_experts)
        check_count("experts_per_token", self.experts_per_token)
        check_count("shared_experts", self.shared_experts, least=0)
        for name in ("balance_weight", "importance_weight", "z_weight"):
            check_number("", name, getattr(self, name))
        factor, hint = self.capacity_factor, "None drops no token"
        check_number("", "capacity_factor", factor, above=0, optional=True, hint=hint)
        if self.shared_gate and not self.shared_experts:
            raise ValueError("shared_gate=True needs shared_experts > 0")
        if self.num_experts is None:
            if self.shared_experts or factor is not None:
                raise ValueError(
                    f"shared_experts={self.shared_experts} and capacity_factor={factor!r} need "
                    "num_experts, which is None: set it, or leave them out"
                )
            return
        if self.experts_per_token > self.num_experts:
            raise ValueError(
                f"experts_per_token={self.experts_per_token} must be at most "
                f"num_experts={self.num_experts}, because a token is sent to different experts"
            )
        if self.bias:
            raise ValueError("experts do not support biases: set bias=False, or num_experts=None")

    @property
    def compute_dtype(self) -> Any:
        """``dtype`` as a JAX dtype."""
        return jnp.dtype(self.dtype)

    @property
    def biases(self) -> AttentionBias:
        """The projections of attention that have biases."""
        return self.attention_bias or ("all" if self.bias else "none")

    def of_layers(self, name: Literal["window_layers", "rope_layers"]) -> tuple[bool, ...]:
        """Repeats the pattern in the field ``name`` to give one flag per layer."""
        return _repeated(getattr(self, name), self.num_layers)

    @property
    def has_window(self) -> tuple[bool, ...]:
        """Whether each layer has a window."""
        if self.window is None:
            return (False,) * self.num_layers
        return self.of_layers("window_layers")

    @property
    def has_delta(self) -> tuple[bool, ...]:
        """Whether each layer has the gated delta rule in place of attention."""
        return _repeated(self.delta.layers if self.delta else (False,), self.num_layers)

    @property
    def stacks(self) -> tuple[Stack, ...]:
        """The groups of layers that have the same parts and shapes."""
        return stacks_of(self)

    @property
    def rope_dim(self) -> int:
        """The number of a head's dims that rotary positions rotate."""
        return int(self.head_dim * self.parts.rope_share)

    @property
    def recomputes(self) -> str:
        """``remat`` without the prefix ``offload_``: ``"none"``, ``"dots"`` or ``"full"``."""
        return self.remat.removeprefix("offload_")

    @property
    def offloads(self) -> bool:
        """Whether ``remat`` stores activations in the host's memory."""
        return self.remat.startswith("offload_")

    @property
    def num_params(self) -> int:
        """Number of parameters, counted from the shapes."""
        return counts.of_model(self, self.num_experts)

    @property
    def num_active_params(self) -> int:
        """Number of parameters used for a token: only the selected and shared experts count."""
        return counts.of_model(self, self.num_experts and self.experts_per_token)

    @property
    def num_layer_params(self) -> int:
        """Number of parameters of a layer, including all experts; the mean if layers differ."""
        return counts.of_blocks(self, self.num_experts) // self.num_layers


def _repeated(pattern: tuple[bool, ...], length: int) -> tuple[bool, ...]:
    return tuple(pattern[n % len(pattern)] for n in range(length))


def config_of(values: Mapping[str, Any], kind: Any = TransformerConfig) -> TransformerConfig:
    """Builds a configuration from JSON, converting lists to tuples and dicts to dataclasses."""
    hints = get_type_hints(kind)

    def converted(name: str, value: Any) -> Any:
        nested_classes = [
            x for x in (hints.get(name), *get_args(hints.get(name))) if is_dataclass(x)
        ]
        if nested_classes and isinstance(value, dict):
            return config_of(value, nested_classes[0])
        return tuple(value) if isinstance(value, list) else value

    return kind(**{name: converted(name, value) for name, value in values.items()})
