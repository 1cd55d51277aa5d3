"""Lowers ``generate`` for any devices, and reads what the compiled program does for each token."""

import re

import jax
from flax import nnx
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.models import generate
from jdml.models.pretrained.quantized_shapes import abstract_decoder
from jdml.plan.decoder.sharding import make_decoder_rules
from jdml.sharding import use_rules
from jdml.sharding.programs import hlo
from jdml.sharding.programs.launches import iter_executed_instructions

IN_PLACE = ["dynamic-update-slice"] * 2
"""``cache_writes`` if keys and values are updated in place."""
_FREE = ("parameter", "tuple", "get-tuple-element", "bitcast", "while", "call", "opt-barrier")


def lower_generation(config, layout, mesh, shape, num_tokens, frozen_dtype="float32", **options):
    """Greedy generation from prompts of this shape."""
    rules = make_decoder_rules(config, layout)
    graphdef, params = nnx.split(abstract_decoder(config, mesh, rules, frozen_dtype))

    def run(params, prompt):
        with use_rules(mesh, rules):
            model = nnx.merge(graphdef, params)
            return generate(model, prompt, num_tokens, temperature=0, **options)

    prompt = jax.ShapeDtypeStruct(shape, "int32", sharding=NamedSharding(mesh, P()))
    return jax.jit(run).lower(params, prompt)


def _after_the_prompt(compiled):
    """The instructions between the last two loops, for prompt and tokens, and in the last one."""
    found = list(iter_executed_instructions(compiled))
    loops = [
        n for n, one in enumerate(found) if one.instruction.opcode == "while" and not one.loops
    ]
    between = [one for one in found[loops[-2] + 1 : loops[-1]] if not one.loops]
    return between + [one for one in found[loops[-1] :] if one.loops]


def cache_writes(compiled, num_layers, capacity):
    """The opcodes that write an array like the whole cache after the prompt; of fusions, the last.

    A ``dynamic-update-slice`` is in place. Where this is impossible, XLA inserts a ``copy``.
    """
    module = hlo.parse(compiled.as_text())

    def last_of(this):
        if this.opcode != "fusion":
            return this.opcode
        inner = module.computations[this.get_references("calls")[0]].instructions.values()
        return [one.opcode for one in inner if one.opcode not in _FREE][-1]

    whole = re.compile(rf"\[{num_layers},(\d+,){{2}}{capacity},")
    written = [one.instruction for one in _after_the_prompt(compiled)]
    return [
        last_of(this) for this in written if this.opcode not in _FREE and whole.search(this.type)
    ]


def largest_float32_input(compiled):
    """The number of elements of the largest float32 array that the loop over tokens gets."""
    looped = [one.instruction for one in _after_the_prompt(compiled) if one.loops]
    inputs = [this for this in looped if this.opcode == "parameter"]
    arrays = [array for this in inputs for array in hlo.parse_arrays(this.type)]
    return max(array.num_bytes // 4 for array in arrays if array.dtype == "f32")


def dtypes_of_stacked_kernels(compiled, config):
    """The float types of all arrays that are shaped like the MLP's first kernel of all layers."""
    shape = f"{config.num_layers},{config.embed_dim},{config.mlp_dim}"
    return set(re.findall(rf"\b(b?f\d+)\[{shape}\]", compiled.as_text()))
