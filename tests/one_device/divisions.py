"""Computes the loss and the gradient of a drawn case with its division of the work."""

import dataclasses
import math
import re

import jax
import numpy as np
import optax
import pytest
from flax import nnx

from jdml.aggregate import mean_gradients, parameter_server
from jdml.communicate import codecs, compress_fsdp
from jdml.models import add_lora, pipeline_parts, training_loss
from jdml.models.attention import zigzag
from jdml.partition import pipeline as pipelines
from jdml.sharding import collectives, make_mesh, presets, shard, specs
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.rules import entry_to_axes
from jdml.train import make_evaluate, make_step
from tests.one_device.draws import NUM_ROWS
from tests.support.random_weights import narrow_decoder, ternary, with_random_weights
from tests.support.sharded import assert_step_split


def refusals(case):
    """Patterns of the messages with which this case may be refused."""
    division = case.division
    found = []
    if division.in_backward and (division.has("stage") or division.accumulate > 1):
        found.append("in_backward does not work with")
    if division.has("stage") and case.config.attention == "ring":
        found.append("pipeline: .*attention='ring'")
    if division.has("stage") and division.has("data") and division.mapping == "vmap":
        found.append("mapping='vmap' does not work with a pipeline")
    if division.has("seq") and case.config.capacity_factor:
        found.append("capacity_factor needs unsharded sequences")
    if division.has("seq") and case.config.delta:
        found.append("delta-rule layers .* need unsharded sequences")
    return found


def model_of(case, **changes):
    division = case.division

    def make():
        config = dataclasses.replace(case.config, **changes)
        model = narrow_decoder(config, mesh_of(division), rules_of(division), case.frozen_dtype)
        return add_lora(model, 2, targets=case.adapters) if case.adapters else model

    graphdef, state = with_random_weights(make)
    return graphdef, ternary(state) if division.fsdp_codec == "int8" else state


def loss_of(graphdef, chunk_size=None):
    def loss_fn(params, batch, key):
        optional = {name: batch.get(name) for name in ("segment_ids", "places")}
        optional["chunk_size"] = chunk_size
        model = nnx.merge(graphdef, params)
        return training_loss(
            model, batch["inputs"], batch["targets"], batch.get("weights"), **optional
        )

    return loss_fn


def as_given(case, batch):
    """The batch in the order and form in which the divided model gets it."""
    if case.config.seq_order == "zigzag":
        batch = {name: np.asarray(zigzag(x, case.division.seq)) for name, x in batch.items()}
    if "places" in case.rows:
        places = np.argsort(batch["weights"] == 0, axis=1, kind="stable").astype(np.int32)
        taken = {x: np.take_along_axis(batch[x], places, axis=1) for x in ("targets", "weights")}
        batch = {**batch, **taken, "places": places}
    return batch


def mesh_of(division):
    return make_mesh(division.sizes, devices=jax.devices()[: math.prod(division.sizes.values())])


def rules_of(division):
    used = {axis: axis if division.has(axis) else None for axis in ("fsdp", "model", "seq")}
    rules = presets.fsdp_tensor("data", used["fsdp"], used["model"]).replace(seq=used["seq"])
    if division.zero:  # ZeRO divides what FSDP would
        rules = rules.replace(embed=None)
    if division.replicated_keys:
        rules = rules.replace(kv_heads=None)
    if division.has("expert"):
        rules = presets.expert_parallel(rules)
        if not (division.zero or division.fsdp_codec or division.has("stage")):  # as the commands
            rules = rules.replace(embed=(*entry_to_axes(used["fsdp"]), "expert"))
            rules = rules.for_activations(embed=None)
    if division.fsdp_codec:
        rules = compress_fsdp(rules, getattr(codecs, division.fsdp_codec)())
    return presets.sequence_parallel(rules) if division.sequence_parallel else rules


def check_no_permutation_in_a_stage(compiled, mesh):
    """It would wait for the other stages, until XLA ends the process."""
    text = compiled.as_text()
    for one in collectives(text, mesh):
        if one.kind == "collective-permute" and "stage" in dict(one.branches):
            pytest.fail(re.search(rf"{re.escape(one.name)} = .*", text)[0])


def assert_divided(division, step, state, batch):
    if step.mesh.size > 1:  # some cases only accumulate
        assert_step_split(step, state, batch, whole_over=["fsdp"] * (division.zero in (1, 2)))


def divided(case, batch):
    """Loss, gradient and validation loss, from one step of SGD with a rate of 1."""
    division = case.division
    mesh, rules = mesh_of(division), rules_of(division)
    graphdef, state = model_of(case)
    loss_fn, restore = loss_of(graphdef, case.chunk_size), lambda params: params
    params, layout = nnx.to_pure_dict(state), nnx.to_pure_dict(specs(state, mesh, rules))
    if division.has("stage"):
        parts = pipeline_parts(nnx.merge(graphdef, state))
        schedule = getattr(pipelines, division.schedule)()
        sizes = {"num_layers": case.config.num_layers, "micro_batches": 2}
        loss_fn = pipelines.pipeline(*parts, mesh, **sizes, schedule=schedule)
        params, layout, restore = loss_fn.arrange(params), loss_fn.specs(layout), loss_fn.restore
    exchange, tx = mean_gradients("data"), optax.sgd(1.0)
    if division.server:
        tx = parameter_server(tx, "data")
    elif not division.in_backward:
        tx = optax.chain(exchange, tx)
    init, step = make_step(
        loss_fn,
        tx,
        mesh,
        specs=layout,
        rules=rules,
        batch_axes=[axis for axis in ("fsdp", "expert") if division.has(axis)],
        zero=division.zero,
        accumulate=division.accumulate,
        loss_per_part=bool(case.config.num_experts),  # Each part balances its own tokens.
        mapping=None if division.in_backward else division.mapping,
        frozen=case.frozen,
        in_backward=exchange if division.in_backward else None,
    )
    state = init(params, 0)
    if division.has("stage"):
        check_no_permutation_in_a_stage(step.lower(state, batch).compile(), mesh)
    state, metrics = jax.block_until_ready(step(state, batch))
    assert_divided(division, step, state, batch)
    after = jax.device_get(step.with_frozen(state.params))
    gradient = restore(jax.tree.map(lambda old, new: np.asarray(old) - new, params, after))

    # The halves count different numbers of tokens, and the first may count none.
    halves = [{k: x[i : i + NUM_ROWS // 2] for k, x in batch.items()} for i in (0, NUM_ROWS // 2)]
    has_routers_losses = case.config.num_experts and case.config.balance_weight
    evaluate = make_evaluate(loss_fn, mesh, rules)
    found = evaluate(shard(params, mesh, layout), [batch] if has_routers_losses else halves)
    return metrics["loss"], dict(leaves_with_paths(gradient)), found["val_loss"]
