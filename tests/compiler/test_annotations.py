"""Both entry points give an annotated model the same shardings, and say the same about them."""

import flax.linen as nn
import jax
import optax
import pytest
from flax import nnx
from jax import P

import jdml
from jdml.aggregate import mean_gradients
from jdml.sharding import Rules
from jdml.sharding.paths import as_pytree
from tests.compiler.annotated_models import SGD, X, get_kernel, make_program, plain_loss

pytestmark = pytest.mark.slow

SIZES = {"fsdp": 2, "model": 2}
OWN_NAMES = {"mesh": {"y": 2}, "axis_roles": {"y": "model"}}
KEPT = "are kept"
UNKNOWN = "no such axis of several devices, so these specs are inferred"
DROPPED = "no such axis, so these dims are not sharded"
RESERVED = "holds the workers"
MISFIT = "does not fit its array"
# The annotation, the options, the expected spec or None for the inferred one, and the message.
CASES = {
    "sizes": (("model", None), {"mesh": SIZES}, P("model", None), KEPT),
    "replicated": ((None, None), {"mesh": SIZES}, P(None, None), KEPT),
    "Mesh": (("model", "fsdp"), {"mesh": SIZES | {"data": 2}}, P("model", "fsdp"), KEPT),
    "roles": (("y", None), OWN_NAMES, P("y", None), "annotat"),
    "planned": (("data", None), {}, P("data", None), KEPT),
    "flax rules": (("mapped", None), {"mesh": SIZES}, P("model", None), KEPT),
    "logical": (("embed", "mlp"), {"mesh": SIZES}, None, UNKNOWN),
    "partly logical": (("model", "mlp"), {"mesh": SIZES}, P("model", None), DROPPED),
    "missing axis": (("model", None), {}, None, UNKNOWN),
    "indivisible": (("data", None), {"mesh": {"data": 3, "model": 2}}, None, "annotating it"),
    "string": ("model", {"mesh": SIZES}, None, "the annotation is the string 'model'"),
    "repeated axis": ((("model", "fsdp"), "model"), {"mesh": SIZES}, None, MISFIT),
    "open dim": ((P.UNCONSTRAINED, "model"), {"mesh": SIZES}, None, MISFIT),
    "workers": (("model", "data"), {"mesh": {"data": 2, "model": 2}}, P("model", None), RESERVED),
}


def plan_in_jit(framework, names, batch, options):
    """Returns the model's shapes with the shardings of a custom step."""
    create, loss_fn = make_program(framework, names)

    def train_step(model, x):
        grads = jdml.grad(loss_fn)(model, x)
        if "workers" in options:
            grads = jax.lax.pmean(grads, "data")
        weights = jax.tree.map(lambda w, g: w - 0.1 * g, as_pytree(model), grads)
        return weights if framework == "linen" else nnx.update(model, weights)

    return jdml.jit(train_step, **options).abstract_state(create, batch)


@pytest.mark.parametrize("framework", ["nnx", "linen"])
@pytest.mark.parametrize("case", CASES)
def test_annotations_mean_the_same(case, framework, capsys):
    names, options, expected, message = CASES[case]
    if case == "Mesh":
        options = {"mesh": jdml.make_mesh(options["mesh"])}
    batch = X[:12] if case == "indivisible" else X
    tx = SGD
    jit_options = options
    if case == "workers":
        tx = optax.chain(mean_gradients("data"), SGD)
        jit_options = options | {"workers": "data"}

    with nn.logical_axis_rules([("mapped", "model")]):
        trainer = jdml.Trainer(*make_program(framework, names), tx, batch, **options)
        assert message in capsys.readouterr().out
        model = plan_in_jit(framework, names, batch, jit_options)
        assert message in capsys.readouterr().out

    plain = jdml.Trainer(*make_program(framework, None), tx, batch, **options)
    if expected is None:
        expected = get_kernel(plain.specs)
    assert get_kernel(trainer.specs) == expected
    assert get_kernel(trainer.specs, "down") == get_kernel(plain.specs, "down")
    arrays = jax.tree.leaves(as_pytree(model))
    for array, spec in zip(arrays, jax.tree.leaves(trainer.specs), strict=True):
        if case == "workers":
            spec = P("data", *spec)  # the worker dim
        assert array.sharding.is_equivalent_to(array.sharding.update(spec=spec), array.ndim)


ANNOTATED = ("fsdp", "model")
REPLICATED = "'fsdp', 'model', but the mesh has no such axis of several devices, so every weight"
# The annotation, the rules, the options, and the message if there is one.
RULES_CASES = {
    "axis names": (ANNOTATED, Rules(), {}, REPLICATED),
    "logical": (("embed", "mlp"), Rules(embed="fsdp", mlp="model"), {}, REPLICATED),
    "paths": (None, Rules().for_paths({"kernel": ANNOTATED, ".*": None}), {}, REPLICATED),
    "sizes without them": (ANNOTATED, Rules(), {"mesh": {"data": 8}}, REPLICATED),
    "open size": (ANNOTATED, Rules(), {"mesh": {"data": "auto", "model": 8}}, "over 'fsdp', but"),
    "sizes with one": (ANNOTATED, Rules(), {"mesh": {"model": 2}}, None),
    "size 1": (("model", None), Rules(), {"mesh": {"data": 8, "model": 1}}, None),
    "own names": (("y", None), Rules(), OWN_NAMES, None),
    "mapped to None": (("embed", None), Rules(embed=None), {}, None),
}


@pytest.mark.parametrize("framework", ["nnx", "linen"])
@pytest.mark.parametrize("case", RULES_CASES)
def test_rules_name_the_axes_that_the_mesh_lacks(case, framework, capsys):
    names, rules, options, message = RULES_CASES[case]
    options = options | {"rules": rules}
    jdml.Trainer(*make_program(framework, names), SGD, X, **options)
    of_trainer = capsys.readouterr().out
    plan_in_jit(framework, names, X, options)
    for output in of_trainer, capsys.readouterr().out:
        assert output.count("pass mesh=") == (message is not None)
        assert message is None or message in output


def test_rules_name_the_axes_that_a_worker_lacks(capsys):
    plan_in_jit("nnx", ANNOTATED, X, {"rules": Rules(), "workers": "data"})
    assert REPLICATED in capsys.readouterr().out


@pytest.mark.parametrize("word", ["model", "tp"])
def test_rules_refuse_an_annotation_that_is_a_string(word):
    with pytest.raises(ValueError, match=rf"string '{word}'; .* such as \(None, '{word}'\)"):
        jdml.Trainer(*make_program("nnx", word), SGD, X, mesh=SIZES, rules=Rules())


@pytest.mark.parametrize("uses_init", [True, False])
@pytest.mark.parametrize("memory", [2.8e5, 6e5], ids=["weights", "step"])
def test_a_custom_step_drops_annotations_that_need_too_much_memory(memory, uses_init, capsys):
    create_model, loss_fn = make_program("linen", (None, None))

    @jdml.jit(mesh={"model": 8}, memory=memory, donate_argnums=(0, 1))
    def train_step(weights, opt_state, x):
        loss, grads = jdml.value_and_grad(loss_fn)(weights, x)
        updates, opt_state = SGD.update(grads, opt_state)
        return optax.apply_updates(weights, updates), opt_state, loss

    def create():
        weights = create_model()
        return weights, SGD.init(weights)

    state = train_step.init(create, X) if uses_init else jax.device_get(create())
    *state, _ = train_step(*state, X)
    assert "does not fit in memory with them" in capsys.readouterr().out
    weights, _, loss = train_step(*state, X)
    assert float(loss) == plain_loss("linen", 1)
    assert get_kernel(weights).sharding.spec == P(None, "model")
