"""Finds which gradients the Trainer's optimizer compresses, and with which codec.

``mean_gradients`` averages gradients over the *workers* (data-parallel replicas), and may send them
in a lossy format, the *codec*. ``verify`` checks whether that harms any gradient.
"""

import jax
import jax.numpy as jnp
from jax.interpreters.partial_eval import dce_jaxpr

from jdml._typing import PyTree
from jdml.aggregate.description import recording_inits, standing_in
from jdml.aggregate.mean_gradients import is_compressed_mean, read_settings
from jdml.communicate.codecs import Codec
from jdml.communicate.compression import split_feedback
from jdml.communicate.exchange import has_masks
from jdml.communicate.uncompressed import is_selected
from jdml.compiler.gradient_passes.frozen import filter_trainable
from jdml.sharding.mesh import WORKERS
from jdml.sharding.paths import leaves_with_paths
from jdml.step.verify.exchange_errors import CompressedMean
from jdml.trainer.compilation.step import BuiltStep


def find_compressed_means(planned: BuiltStep) -> list[CompressedMean]:
    """Lists the chain's ``mean_gradients`` with a codec, wherever they are nested.

    Weights whose gradients the chain ignores are left out. So are reducers such as PowerSGD, which
    approximate the mean itself, so that no error is too large for them.
    """
    has_codec = any(is_compressed_mean(x.description) for x in planned.step.methods)
    if (
        not has_codec
        or planned.mesh.shape[WORKERS] == 1
        or planned.task.options.privacy is not None
    ):
        return []
    layout = planned.step.program.layout
    chain, means = layout.traced.chain, []

    def on_worker(params: PyTree) -> None:
        trained = filter_trainable(params)
        with recording_inits() as calls:  # The `init` calls of jdml's transformations.
            opt_state = chain.init_state(params)

        def update(gradients: PyTree) -> PyTree:
            with standing_in(lambda _, updates: updates):  # Skips all communication.
                return chain.update(gradients, params, opt_state, jnp.zeros(()), jax.random.key(0))

        leaves = leaves_with_paths(trained)
        is_used = [True] * len(leaves)
        if has_masks(opt_state):
            jaxpr = jax.make_jaxpr(update)(trained).jaxpr
            is_used = dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))[1]
        # A `mean_gradients` may see other paths, or only some weights, so match arrays by identity.
        paths = {id(x): path for (path, x), used in zip(leaves, is_used, strict=True) if used}
        for call in (x for x in calls if is_compressed_mean(x.description)):
            compression, topology, selector = read_settings(call)
            sent = [paths[id(x)] for x in jax.tree.leaves(call.params) if id(x) in paths]
            exempt = [path for path in sent if is_selected(selector, path)]
            compressed = [path for path in sent if path not in exempt]
            if isinstance(codec := split_feedback(compression)[0], Codec) and compressed:
                wire = chain.wire_specs, chain.one_message
                means.append(CompressedMean(codec, topology, compressed, exempt, *wire))

    # Trace `on_worker` in the workers' shard_map, only so that it fills `means`.
    arguments = (layout.traced.shapes,)
    chain.region.trace(on_worker, arguments, jax.tree.map(lambda _: False, arguments))
    return means
