"""The masks of the proximal operators."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from jdml.aggregate import prox_box, prox_l1

MATRIX, VECTOR = np.full((2, 2), 3, np.float32), np.full(2, 3, np.float32)
TREE = {"body": {"kernel": MATRIX, "bias": VECTOR}, "head": VECTOR}


def penalized(mask, tree=TREE):
    """Whether each leaf has changed."""
    new = prox_l1(1.0, mask)(tree, jnp.float32(1))
    return jax.tree.map(lambda a, b: bool((a != b).any()), new, tree)


@pytest.mark.parametrize(
    "mask",
    [
        {"body": {"kernel": True, "bias": False}, "head": np.True_},
        {"body": False, "head": True},
        lambda tree: jax.tree.map(lambda x: x.ndim > 1, tree),
        lambda tree: {"body": True, "head": False},
        True,
        False,
    ],
)
def test_a_mask_selects_the_leaves_that_optax_selects(mask):
    zeroing = optax.masked(optax.set_to_zero(), mask)
    updates, _ = zeroing.update(TREE, zeroing.init(TREE))
    assert penalized(mask) == jax.tree.map(lambda x: not x.any(), updates)


def test_the_mask_of_an_nnx_state_is_a_state_or_a_dict():
    state = nnx.State({"kernel": nnx.Param(MATRIX), "bias": nnx.Param(VECTOR)})
    for mask in jax.tree.map(lambda x: x.ndim > 1, state), {"kernel": True, "bias": False}:
        assert nnx.to_pure_dict(penalized(mask, state)) == {"kernel": True, "bias": False}


@pytest.mark.parametrize("absent", [None, optax.MaskedNode()])
def test_a_mask_may_name_parameters_that_are_frozen(absent):
    mask = {"body": {"kernel": True, "bias": False}, "head": True}
    assert penalized(mask, TREE | {"body": absent}) == {"body": absent, "head": True}


def test_a_key_that_begins_with_another_one_has_its_own_flag():
    shrunk = prox_l1(1.0, {"a": True, "a/b": False})({"a": jnp.ones(()), "a/b": jnp.ones(())}, 0.5)
    assert shrunk == {"a": 0.5, "a/b": 1}


def test_a_mask_that_does_not_fit_is_refused():
    with pytest.raises(ValueError, match="in the mask: haed; only in the parameters: head"):
        penalized({"body": True, "haed": False})
    with pytest.raises(ValueError, match="in the mask: head/bias; only in the parameters: head"):
        penalized({"body": True, "head": {"bias": False}})
    with pytest.raises(ValueError, match=r"an array \[2\] at head; expected True or False"):
        prox_box(0, 1, {"body": True, "head": np.array([True, False])})
    with pytest.raises(ValueError, match="has 'bias' at <root>"):
        prox_l1(1.0, "bias")


def test_the_name_that_checkpoints_record_changes_with_the_mask():
    masks = [{name: name == kept for name in "abcdef"} for kept in "ef"]
    names = {prox_l1(1.0, x).__name__ for x in (None, {"a": False}, {"b": False}, *masks)}
    assert len(names) == 5
    assert prox_l1(1.0, lambda x: x).__name__ == "the penalty l1=1, l2=0 with a mask"  # as in 0.6
