"""Tensors, and a trainer for any model that holds them."""

import json
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from safetensors.numpy import save_file

import jdml


def drawn(*shape):
    return np.random.default_rng(shape).normal(size=shape).astype(np.float32)


def save_folder(folder, tensors, config=None, name="model.safetensors"):
    folder.mkdir(parents=True, exist_ok=True)
    save_file(tensors, folder / name)
    if config is not None:
        (folder / "config.json").write_text(json.dumps(config))
    return folder


def trainer_of(model, **options):
    """Each step adds 1 to every parameter."""

    def loss_fn(model, x):
        floats = [y for y in jax.tree.leaves(model) if jnp.issubdtype(y.dtype, jnp.floating)]
        return -sum(y.sum() for y in floats) * x.mean()

    return jdml.Trainer(model, loss_fn, optax.sgd(1.0), ONES, **options)


ONES = np.ones(8, np.float32)


def error_of(model, source, **given):
    with pytest.raises(ValueError, match="does not fit") as caught:
        jdml.load(model, source, **given)
    return str(caught.value)


def pasted(message):
    """The arguments that the error proposes, as Python reads them."""
    return eval(f"dict({message.partition('compare the outputs once.')[2]}\n)")


def list_choices(message):
    """The values that the error lists for each open entry of a dict."""
    entries = re.findall(r'^ *(r?".*"): \.\.\.,  # ([^;\n]*)', message, re.MULTILINE)
    return {eval(key): choices.split(" or ") for key, choices in entries}


def decided(message, **answers):
    """Like ``pasted``, after a user has confirmed each ``skip``, and made the other choices.

    ``answers`` maps a word in an open entry's key to a pattern that selects one of its choices.
    """
    lines = re.sub(r'\.\.\.,  # (r?".*") if .*', r"\1,", message)
    table = pasted(lines)
    for key, choices in list_choices(lines).items():
        answer = next(answers[word] for word in answers if word in key)
        [choice] = (x for x in choices if re.search(answer, x))
        [option] = (x for x in table.values() if isinstance(x, dict) and x.get(key) is ...)
        option[key] = eval(choice)
    return table
