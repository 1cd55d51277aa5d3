"""Rematerialization and offloading: the activations that a layer saves for the backward pass.

    none          stores everything, on the device
    dots          stores matmuls with parameters; recomputes the rest
    full          stores the layer's input; recomputes the rest
    offload_dots  like ``dots``, but stores in the host's memory
    offload_full  like ``full``, but stores in the host's memory

Offloaded arrays are copied to the host during the forward pass, and back before the backward pass
needs them. The device therefore only stores the arrays of one or two layers, for any depth. Each
byte is sent to the host and back once per step; with ``offload_full`` these are
``num_layers · batch · seq · embed`` elements. On CPU there is only one memory, and offloading is
equivalent to ``dots`` and ``full``.

References: Chen et al., "Training Deep Nets with Sublinear Memory Cost", 2016; to the host: Rhu et
al., "vDNN", 2016.
"""

from typing import Any

import jax

from jdml.kernels.attention.form import KEPT
from jdml.models.transformer.config import DIVIDED, TransformerConfig
from jdml.sharding.platforms import memory_kinds

BLOCK_INPUT = "block.input"
"""Name (``checkpoint_name``) of the input of a layer."""

PRODUCT = "dense.product"
"""Name of the result of a matmul whose kernel was gathered through an FSDP codec.

Such a matmul has a batch dim for the devices, so the ``dots`` policies would not save it.
"""

HOST = "pinned_host"
_EXPERTS = ("experts.product", "experts.exchanged")


def remat(body: Any, config: TransformerConfig) -> Any:
    """Applies the rematerialization or offloading of ``config.remat`` to ``body``.

    Raises:
      ValueError: ``config.remat`` offloads, but the devices have no access to pinned host memory.
    """
    if config.remat == "none":
        return body
    # ``prevent_cse`` is only needed for unrolled layers: in a loop, XLA cannot merge the forward
    # pass with its recomputation.
    return jax.checkpoint(body, policy=_policy(config), prevent_cse=config.unroll)


def _policy(config: TransformerConfig) -> Any:
    policies = jax.checkpoint_policies
    if config.offloads and HOST not in memory_kinds():
        raise ValueError(
            f"remat={config.remat!r} needs {HOST!r} memory, but the devices have "
            f"{sorted(memory_kinds())}. Use remat={config.recomputes!r}, which stores the same "
            "activations on the device."
        )
    if config.remat == "full":
        return None
    if config.remat == "offload_full":
        return _named((), (BLOCK_INPUT,))
    # Also store the results of experts, whose matmuls are batched, and of their communication,
    # which costs more than a matmul. They stay on the device, because they are computed inside a
    # ``shard_map``. The results of kernels and of blockwise attention are stored as well, so that
    # their forward pass and its communication are not repeated.
    expert_names = _EXPERTS if config.num_experts is not None else ()
    # KEPT names the results of attention; DIVIDED lists the algorithms for sharded sequences.
    attention_names = (KEPT,) if config.attention in ("auto", "cudnn", *DIVIDED) else ()
    if config.remat == "offload_dots":
        matmul_policy = policies.offload_dot_with_no_batch_dims("device", HOST)
        name_policy = _named(expert_names, (*attention_names, PRODUCT))
    else:
        matmul_policy = policies.dots_with_no_batch_dims_saveable
        name_policy = policies.save_only_these_names(*expert_names, *attention_names, PRODUCT)

    def policy(primitive: Any, *args: Any, **params: Any) -> Any:
        chosen = name_policy if primitive.name == "name" else matmul_policy
        return chosen(primitive, *args, **params)

    return policy


def _named(saved: tuple[str, ...], offloaded: tuple[str, ...]) -> Any:
    return jax.checkpoint_policies.save_and_offload_only_these_names(
        names_which_can_be_saved=list(saved),
        names_which_can_be_offloaded=list(offloaded),
        offload_src="device",
        offload_dst=HOST,
    )
