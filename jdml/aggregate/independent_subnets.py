"""Independent subnet training: in each round, every worker trains a random narrower network."""

from collections.abc import Callable, Mapping

import jax
import jax.numpy as jnp
import optax
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.communicate import mark_varying
from jdml.partition.subnets import draw_subnets, extract_subnet, merge_subnets

Round = Callable[[PyTree, PyTree, jax.Array], tuple[PyTree, jax.Array]]


def independent_subnets(
    loss_fn: Callable[[PyTree, Mapping[str, jax.Array], PyTree, jax.Array], jax.Array],
    tx: optax.GradientTransformation,
    mesh: Mesh,
    names: PyTree,
    sizes: Mapping[str, int],
    *,
    axis: str = "data",
    backbone: float = 0.0,
) -> Round:
    """Returns ``round(params, batches, key) -> (params, loss)``, a round of subnet training.

    1. Every worker draws the same :class:`~jdml.partition.subnets.Subnets` from ``key`` and
       extracts its own subnet from the whole network.
    2. It takes H steps of ``tx`` on the subnet, from a new optimizer state, without communication.
    3. The subnets are gathered and merged. Parameters that one worker has are taken from it, and
       connections within the backbone are averaged. Connections that no worker has do not change.

    A worker only computes with its subnet: if the backbone (the units that all workers share) is a
    fraction b of each layer, the subnet has about ``(b + (1 - b) / K)²`` of the connections between
    two hidden layers. It also stores the whole network for the next round. With ``backbone=1``, or
    on one worker, this is local SGD with a new optimizer state in every round.

    Args:
      loss_fn: ``(params, scales, batch, key) -> loss``. It must take the width of each layer from
        the parameters, and multiply the outputs of each hidden layer by ``scales[layer]``, f32
        ``[kept]``.
      tx: An Optax optimizer that does not communicate.
      mesh: The mesh; ``axis`` is its only axis longer than 1.
      names: For each leaf of the parameters the names of its dims
        (``jdml.partition.subnets.extract_subnet``).
      sizes: Units of each hidden layer.
      axis: The worker axis.
      backbone: Fraction of each hidden layer that all workers have.

    Returns:
      ``round``, to be jitted. ``batches`` has leaves ``[H, batch, ...]`` whose dim 1 is sharded
      over the workers. ``loss`` is f32 ``[H]``, the mean over the workers.

    Raises:
      ValueError: the mesh lacks the axis, or has another axis longer than 1; or ``draw_subnets``
        does not accept the sizes.

    Bytes each worker sends per round: ``(K - 1)`` times the parameters of a subnet (an all-gather),
    and the mean of the losses.

    Reference: Yuan et al., "Distributed Learning of Deep Neural Networks using Independent Subnet
    Training", 2022 (which uses no backbone, and normalizes instead of scaling).
    """
    others = [a for a, size in mesh.shape.items() if a != axis and size > 1]
    if axis not in mesh.shape or others:
        raise ValueError(
            f"independent_subnets: expected a mesh whose only axis longer than 1 is {axis!r}, got "
            f"{dict(mesh.shape)}. Each subnet is placed on one device: make_mesh({{{axis!r}: -1}})."
        )
    num_workers = mesh.shape[axis]
    draw_subnets(jax.random.key(0), sizes, num_workers, backbone)  # checks arguments early

    def on_worker(params: PyTree, batches: PyTree, key: jax.Array) -> tuple[PyTree, jax.Array]:
        me = jax.lax.axis_index(axis)
        draw_key, step_key = jax.random.split(key)
        subnets = draw_subnets(draw_key, sizes, num_workers, backbone)
        # All parameters are marked as varying over the workers, also those that all workers share.
        # Otherwise JAX would sum their gradients over the workers.
        network = mark_varying(params, axis)
        subnet = extract_subnet(
            network, names, {name: rows[me] for name, rows in subnets.units.items()}
        )
        step_key = jax.random.fold_in(step_key, me)

        def step(carry: PyTree, x: PyTree) -> tuple[PyTree, jax.Array]:
            (subnet, state), (batch, number) = carry, x
            loss, gradients = jax.value_and_grad(loss_fn)(
                subnet, subnets.scales, batch, jax.random.fold_in(step_key, number)
            )
            updates, state = tx.update(gradients, state, subnet)
            return (optax.apply_updates(subnet, updates), state), loss

        num_steps = jax.tree.leaves(batches)[0].shape[0]
        state = mark_varying(tx.init(subnet), axis)
        (subnet, _), losses = jax.lax.scan(step, (subnet, state), (batches, jnp.arange(num_steps)))
        parts = jax.tree.map(lambda x: jax.lax.all_gather(x, axis, to="invarying"), subnet)
        return merge_subnets(params, names, parts, subnets.units), jax.lax.pmean(losses, axis)

    return jax.shard_map(
        on_worker, mesh=mesh, in_specs=(P(), P(None, axis), P()), out_specs=(P(), P())
    )
