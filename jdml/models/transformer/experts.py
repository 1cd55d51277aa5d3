"""A mixture of experts, which replaces the MLP of a layer.

    logits = x @ router                       [batch, seq, experts], float32
    k experts of each token, their weights    jdml.kernels.experts.routing
    y = Σ_k weight_k · expert_k(x) + shared(x)

The experts can be sharded over a mesh axis (the logical name ``experts``), which must also shard
the tokens. Tokens are then sent to the devices of their experts and back, and experts do not move.
The hidden units of each expert can also be sharded, over the axis of ``mlp``.

References: Shazeer et al., "Outrageously Large Neural Networks", 2017; Fedus et al., "Switch
Transformers", 2021; shared experts: Dai et al., "DeepSeekMoE", 2024.
"""

import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
from flax import nnx

from jdml.kernels.experts import (
    Balance,
    Kernels,
    Routing,
    balance_of,
    capacity_of,
    evaluate_dropless,
    evaluate_with_capacity,
    kept_in_documents,
    places,
    route,
)
from jdml.kernels.experts.kernels import DOWN_NAMES, UP_NAMES, GeluKernels
from jdml.kernels.one_hot import one_hot_mask
from jdml.models.attention import unzigzag, zigzag
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.layers import Factors, RMSNorm, make_norm, param, truncated_normal
from jdml.models.transformer.mlp import FeedForward, gather_positions
from jdml.models.transformer.places import zigzag_size
from jdml.sharding import constrain
from jdml.tracing.scopes import UNCHECKED_SCOPE


class Experts(nnx.Module):
    """``num_experts`` MLPs of width ``mlp_dim``; each token is processed by a few of them.

    Args:
      config: shapes and dtypes; ``num_experts`` is not None.
      rngs: stream ``params``.
    """

    def __init__(self, config: TransformerConfig, rngs: nnx.Rngs):
        assert config.num_experts is not None
        experts, embed, hidden = config.num_experts, config.embed_dim, config.mlp_dim
        self.config = config
        std = embed**-0.5 if config.init_std is None else config.init_std

        def make_input_kernel() -> nnx.Param:
            return param(truncated_normal(rngs.params(), (experts, embed, hidden), std), UP_NAMES)

        # The experts' dim of the router is not sharded, because routing needs all logits of a
        # token.
        router = truncated_normal(rngs.params(), (embed, experts), std)
        self.router = param(router, ("embed", None))
        self.gate = nnx.data(None if config.mlp == "gelu" else make_input_kernel())
        self.up = make_input_kernel()
        down_std = hidden**-0.5 if config.init_std is None else config.init_std
        down_std /= math.sqrt(2 * config.num_layers)
        down = truncated_normal(rngs.params(), (experts, hidden, embed), down_std)
        self.down = param(down, DOWN_NAMES)
        self.shared, self.shared_gate = nnx.data(None), nnx.data(None)
        # Several shared experts are equivalent to one wider MLP.
        if width := config.parts.dense_mlp_dim or config.shared_experts * hidden:
            self.shared = nnx.data(FeedForward(config, rngs, width))
        if config.shared_gate:
            gate = truncated_normal(rngs.params(), (embed, 1), embed**-0.5)
            self.shared_gate = nnx.data(param(gate, ("embed", None)))

    def __call__(
        self, x: jax.Array, segment_ids: jax.Array | None = None, start: jax.Array | int = 0
    ) -> tuple[jax.Array, Balance]:
        """Returns the output, shaped like ``x`` [batch, seq, embed], and its ``Balance``.

        Args:
          x: [batch, seq, embed].
          segment_ids: int32 [batch, seq], as for ``Transformer``. Padding is sent to no expert and
            is left out of the ``Balance``. Each document has the capacity that it would have alone.
          start: the position of ``x[:, 0]``; an array in decoding, which has no zig-zag order.
        """
        x = gather_positions(x)
        y, balance = self._routed(x, self._route(x), segment_ids, start)
        if self.shared is not None:
            shared = self.shared(x)
            if self.shared_gate is not None:
                gate = constrain(self.shared_gate[...].astype(x.dtype), "embed", None)
                shared = jax.nn.sigmoid(x @ gate) * shared
            y = y + shared
        return y, balance

    def _route(self, x: jax.Array) -> Routing:
        router = constrain(self.router[...], "embed", None)
        logits = jnp.matmul(x.astype(jnp.float32), router, precision=jax.lax.Precision.HIGHEST)
        return route(logits, self.config.experts_per_token, self.config.router)

    # This scope is exempt from the check for operations that mix examples. Sorting the tokens by
    # expert changes no token's result. And as in Switch Transformer, each worker and micro-batch is
    # meant to balance the routing of its local tokens.
    @jax.named_scope(UNCHECKED_SCOPE)
    def _routed(
        self, x: jax.Array, routing: Routing, segment_ids: jax.Array | None, start: jax.Array | int
    ) -> tuple[jax.Array, Balance]:
        """Returns the weighted sum of the routed experts, and the load-balancing statistics.

        Without a ``capacity_factor``, no token is dropped. Otherwise each expert takes a limited
        number of tokens (its *capacity*) per sequence, or per document if there are
        ``segment_ids``.
        """
        kernels = (GeluKernels if self.config.mlp == "geglu" else Kernels)(
            None if self.gate is None else self.gate[...].astype(x.dtype),
            self.up[...].astype(x.dtype),
            self.down[...].astype(x.dtype),
        )
        is_token = None if segment_ids is None else segment_ids != 0
        factor, num_experts = self.config.capacity_factor, routing.logits.shape[-1]
        if factor is None:
            token_mask = None if is_token is None else is_token[..., None]
            y = evaluate_dropless(x, routing, kernels, kept=token_mask)
            return y, balance_of(routing, None, is_token)

        def reordered(order: Callable[..., jax.Array], array: jax.Array) -> jax.Array:
            # In a partly manual region XLA's partitioner aborts on a gather from sharded positions.
            names, size = ("batch", None, None)[: array.ndim], zigzag_size(self.config, start)
            return constrain(order(constrain(array, *names), size), *names)

        # Capacity slots are assigned in the order of the text, so undo any zig-zag order.
        experts = reordered(unzigzag, routing.experts)
        if segment_ids is None:
            capacity = capacity_of(factor, experts.shape[-1], x.shape[1], num_experts)
            slots = reordered(zigzag, places(experts, num_experts, capacity))
            y, kept = evaluate_with_capacity(x, routing, kernels, slots, capacity), slots >= 0
        else:
            kept = kept_in_documents(experts, reordered(unzigzag, segment_ids), num_experts, factor)
            kept = reordered(zigzag, kept)
            y = evaluate_dropless(x, routing, kernels, kept=kept)
        return y, balance_of(routing, kept, is_token)


class ExpertsBesideMlp(Experts):
    """Routed experts and a dense MLP, each with separate input and output norms (Gemma 4).

    Its input is the residual stream itself. The router has a third norm, and each expert's weight
    is multiplied by a trained factor. Arguments are those of ``Experts``.
    """

    def __init__(self, config: TransformerConfig, rngs: nnx.Rngs):
        super().__init__(config, rngs)
        assert config.num_experts is not None
        self.shared_norm, self.shared_post_norm = make_norm(config), make_norm(config)
        self.routed_norm, self.routed_post_norm = make_norm(config), make_norm(config)
        self.router_norm = RMSNorm(config.embed_dim, epsilon=config.norm_epsilon)
        self.factors = Factors(config.num_experts)

    def __call__(
        self, x: jax.Array, segment_ids: jax.Array | None = None, start: jax.Array | int = 0
    ) -> tuple[jax.Array, Balance]:
        """See ``Experts``."""
        x = gather_positions(x)
        routing = self._route(self.router_norm(x.astype(jnp.float32)) * x.shape[-1] ** -0.5)
        # A sum instead of a gather, whose gradient would be a scatter over all tokens.
        chosen = one_hot_mask(routing.experts, routing.logits.shape[-1])
        factors = jnp.sum(jnp.where(chosen, self.factors.scale[...], 0.0), axis=-1)
        routing = routing._replace(weights=routing.weights * factors)
        y, balance = self._routed(self.routed_norm(x), routing, segment_ids, start)
        assert self.shared is not None
        dense = self.shared_post_norm(self.shared(self.shared_norm(x)))
        return dense + self.routed_post_norm(y), balance
