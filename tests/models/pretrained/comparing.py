"""Reads the results of pretrained models on a mesh, and compares them with the references."""

import json

import jax
import numpy as np
from flax import nnx

from jdml.sharding import make_mesh, presets, use_rules
from tests.models.pretrained.reference import HERE, TOKENS

RULES = presets.fsdp_tensor(data=None).for_activations(batch=None)


def devices(**sizes):
    sizes = {"fsdp": 1, "model": 1, **sizes}
    return make_mesh(sizes, devices=jax.devices()[: np.prod(list(sizes.values()))])


def assert_close(got, wanted, share=1e-5, **more):
    """The default is ten roundings of float32 for each of ten layers."""
    np.testing.assert_allclose(got, wanted, rtol=0, atol=share * np.abs(wanted).max(), **more)


CASES = json.loads(HERE.read_text())


def logits_of(model, mesh, rules):
    graphdef, params = nnx.split(model)
    with use_rules(mesh, rules):
        return jax.jit(lambda p, t: nnx.merge(graphdef, p)(t))(params, np.array(TOKENS))


def tensors(data):
    """Name → (shape, bytes) of a ``safetensors`` file."""
    length = int.from_bytes(data[:8], "little")
    header, data = json.loads(data[8 : 8 + length]), data[8 + length :]
    header.pop("__metadata__")
    return {k: (x["shape"], data[slice(*x["data_offsets"])]) for k, x in header.items()}
