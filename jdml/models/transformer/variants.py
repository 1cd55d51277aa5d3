"""Groups of fields of ``TransformerConfig`` that only some model families need."""

from dataclasses import dataclass

from jdml._checks import check_int, check_number, refuse


def check_count(name: str, value: object, least: int = 1) -> None:
    """Checks like ``check_int``, but rejects NumPy integers, which JSON cannot store."""
    check_int("", name, value, least)
    if not isinstance(value, int):
        refuse("", name, value, "a Python int")


@dataclass(frozen=True)
class BlockParts:
    """Differences between a layer and the Llama architecture.

    Args:
      pre_norms: norms of the inputs of attention and MLP; OLMo only has ``post_norms``.
      norm_across_heads: ``query_key_norm`` is one norm of all heads together (OLMo).
      value_norm: a norm without a scale of every value head (Gemma 4).
      rope_share: the fraction of a head's dims, from the first on, that rotary positions rotate
        (Phi).
      dense_mlp_dim: width of an MLP beside the experts; each of the two has its own norms
        (Gemma 4). None for no such MLP.
      layer_embed_dim: width of the per-layer token embeddings, which a third residual branch
        reads (Gemma 4). None for no such embeddings.
      output_scale: the output of each layer is multiplied by a stored number, which gets no
        gradient (Gemma 4).
      attention_gate: the projection of queries also gives a sigmoid gate for the output of each
        head (Qwen3.5).
    """

    pre_norms: bool = True
    norm_across_heads: bool = False
    value_norm: bool = False
    rope_share: float = 1.0
    dense_mlp_dim: int | None = None
    layer_embed_dim: int | None = None
    output_scale: bool = False
    attention_gate: bool = False

    def __post_init__(self) -> None:
        check_number("", "parts.rope_share", self.rope_share, above=0, most=1)
        for name in ("dense_mlp_dim", "layer_embed_dim"):
            if getattr(self, name) is not None:
                check_count(f"parts.{name}", getattr(self, name))


@dataclass(frozen=True)
class Multipliers:
    """Constant factors (Granite).

    Args:
      embedding: multiplies the token embeddings.
      residual: multiplies the outputs of attention and MLP, before they are added to the residual
        stream.
      logits: multiplies the logits.
    """

    embedding: float = 1.0
    residual: float = 1.0
    logits: float = 1.0

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            check_number("", f"multipliers.{name}", value, above=0)


@dataclass(frozen=True)
class GlobalHeads:
    """The heads of the layers without a window, if they differ from the others (Gemma 4).

    Args:
      head_dim: width of a head.
      num_kv_heads: key and value heads.
      keys_as_values: one projection gives both keys and values.
    """

    head_dim: int
    num_kv_heads: int
    keys_as_values: bool = False

    def __post_init__(self) -> None:
        check_count("global_heads.head_dim", self.head_dim)
        check_count("global_heads.num_kv_heads", self.num_kv_heads)


@dataclass(frozen=True)
class SharedKeys:
    """The last layers use the keys and values of an earlier layer (Gemma 4).

    Each reads from the last non-sharing layer of its kind: sliding-window or full attention.

    Args:
      num_layers: number of layers without keys and values of their own.
      mlp_factor: their dense MLP is this many times as wide as that of the others.
    """

    num_layers: int
    mlp_factor: int = 1

    def __post_init__(self) -> None:
        check_count("shared_keys.num_layers", self.num_layers)
        check_count("shared_keys.mlp_factor", self.mlp_factor)


@dataclass(frozen=True)
class DeltaLayers:
    """Layers in which the gated delta rule mixes the positions, in place of attention (Qwen3.5).

    Args:
      layers: which layers, repeated over the depth.
      key_heads: query and key heads; ``value_heads / key_heads`` value heads share one.
      value_heads: value heads, each with a state of ``key_dim · value_dim`` numbers.
      key_dim, value_dim: widths of these heads.
      convolution: number of positions in the convolution of queries, keys and values.
    """

    layers: tuple[bool, ...] = (True, True, True, False)
    key_heads: int = 16
    value_heads: int = 32
    key_dim: int = 128
    value_dim: int = 128
    convolution: int = 4

    def __post_init__(self) -> None:
        layers = self.layers
        if not (isinstance(layers, tuple) and layers and all(type(x) is bool for x in layers)):
            raise ValueError(f"delta.layers must be a tuple of one or more bools, got {layers!r}")
        for name in ("key_heads", "value_heads", "key_dim", "value_dim", "convolution"):
            check_count(f"delta.{name}", getattr(self, name))
        if self.value_heads % self.key_heads:
            raise ValueError(
                f"delta.value_heads={self.value_heads} must be a multiple of delta.key_heads="
                f"{self.key_heads}: each key head serves the same number of value heads"
            )

    @property
    def keys(self) -> tuple[int, int]:
        """The shape of a position's queries, and of its keys."""
        return self.key_heads, self.key_dim

    @property
    def values(self) -> tuple[int, int]:
        """The shape of a position's values."""
        return self.value_heads, self.value_dim
