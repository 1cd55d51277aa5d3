"""Rule tables for common ways to shard a transformer, with mesh axes as arguments.

The logical names are those of ``jdml.models``: ``batch`` and ``seq`` for activations; ``embed``,
``mlp``, ``heads``, ``kv_heads``, ``head_dim``, ``vocab`` for parameters and activations;
``experts`` for the parameters of a mixture of experts; ``layers`` for the dim of stacked layers.
Add your own names with ``rules.replace(name=axis)``.

An axis argument may be a tuple of axes, or None.
"""

from jdml.sharding.rules import Axis, Rules, axes_to_entry, entry_to_axes

__all__ = ["data_parallel", "fsdp", "tensor", "fsdp_tensor", "sequence_parallel", "expert_parallel"]


def data_parallel(data: Axis = "data") -> Rules:
    """Returns rules for data parallelism: the model is replicated, and the batch is sharded."""
    return _rules(batch=data)


def fsdp(data: Axis = "data", fsdp: Axis = "fsdp") -> Rules:
    """Returns rules for ZeRO-3: ``fsdp`` shards the batch and the parameters, gathered per layer.

    The batch is also sharded over ``data``, along which the sharded model is replicated.
    """
    return _rules(batch=_join(data, fsdp), embed=fsdp).for_activations(embed=None)


def tensor(data: Axis = "data", model: Axis = "model") -> Rules:
    """Returns Megatron's rules: heads, hidden units and vocabulary are sharded over ``model``.

    Each layer of ``jdml.models.Transformer`` then sums an activation over ``model`` twice forward
    and twice backward: an all-reduce of ``batch · seq · embed`` elements.

    Reference: Shoeybi et al., "Megatron-LM", 2019.
    """
    return _rules(batch=data, mlp=model, heads=model, kv_heads=model, vocab=model)


def fsdp_tensor(data: Axis = "data", fsdp: Axis = "fsdp", model: Axis = "model") -> Rules:
    """Returns rules in which ``fsdp`` shards a weight's ``embed`` dim, and ``model`` the other."""
    rules = tensor(_join(data, fsdp), model).replace(embed=fsdp)
    return rules.for_activations(embed=None)


def sequence_parallel(rules: Rules, model: Axis = "model") -> Rules:
    """Also shards activations between the tensor-parallel layers, along ``seq`` over ``model``.

    Each all-reduce of a layer becomes a reduce-scatter, and an all-gather before the next matmul.
    The rule is for activations whose other dims are not sharded over ``model`` (``batch, seq,
    embed``). If ``model`` shards another dim (``mlp``, ``heads``), name the positions
    ``AxesExcept("seq", "mlp")`` in ``constrain``, because otherwise the axis would be used twice.
    With ``jdml.models.Transformer`` set ``flatten_tokens=False``.

    Reference: Korthikanti et al., "Reducing Activation Recomputation in Large Transformer Models",
    2022.
    """
    return rules.for_activations(seq=model)


def expert_parallel(rules: Rules, expert: Axis = "expert") -> Rules:
    """Also shards the experts of a mixture, and the batch, over ``expert``.

    Each device stores some of the experts and some of the samples. Tokens are sent to the devices
    of their experts and back.
    """
    return rules.replace(experts=expert, batch=_join(rules.axis("batch"), expert))


LOGICAL_NAMES = (
    "batch",
    "seq",
    "embed",
    "mlp",
    "heads",
    "kv_heads",
    "head_dim",
    "vocab",
    "experts",
    "layers",
)


def _rules(**axes: Axis) -> Rules:
    return Rules(*((name, axes.get(name)) for name in LOGICAL_NAMES))


def _join(*axes: Axis) -> Axis:
    return axes_to_entry(axis for entry in axes for axis in entry_to_axes(entry))
