"""Steps with code around their loss. Each is ``step(grad, student, teacher, tokens)``."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

from tests.custom_step.programs import layers, mlp

VOCABULARY = 1024
STUDENT = layers(VOCABULARY, 8, 8, VOCABULARY)
TEACHER = layers(VOCABULARY, 12, 12, VOCABULARY, seed=5)
TOKENS = np.random.default_rng(0).integers(VOCABULARY, size=(32, 16), dtype=np.int32)
LOGITS_BYTES = 4 * TOKENS.size * VOCABULARY


def embed(weights, tokens):
    return 32 * weights[0][tokens]


def logits(weights, tokens):
    return mlp(weights[1:], embed(weights, tokens))


def imitate(student, tokens, targets):
    return optax.softmax_cross_entropy(logits(student, tokens), jax.nn.softmax(targets)).mean()


def log_probability(scores, tokens):
    return -optax.softmax_cross_entropy_with_integer_labels(scores, tokens).sum(-1)


def with_logits(student, tokens):
    scores = logits(student, tokens)
    return -log_probability(scores, tokens).mean(), scores


def distillation(grad, student, teacher, tokens):
    return grad(imitate)(student, tokens, logits(teacher, tokens))


def constrained_teacher(grad, student, teacher, tokens):
    """The planner's trace has no mesh, and so lacks a constraint that the program's has."""
    if not jax.sharding.get_abstract_mesh().empty:
        tokens = jax.lax.with_sharding_constraint(tokens, jax.P("data"))
    return grad(imitate)(student, tokens, jnp.take(teacher[0], tokens, 0) @ teacher[2])


def constrained_student(grad, student, teacher, tokens):
    targets = 2 * logits(student, tokens)
    if not jax.sharding.get_abstract_mesh().empty:
        student = jax.lax.with_sharding_constraint(student, jax.P())
    return grad(imitate)(student, tokens, targets)


def own_teacher(grad, student, teacher, tokens):
    """No gradient may flow through the first call of the student."""
    return grad(imitate)(student, tokens, 2 * logits(student, tokens))


def preferences(grad, student, teacher, tokens):
    pairs = jnp.concatenate(jnp.split(tokens, 2, axis=1))
    reference = log_probability(logits(teacher, pairs), pairs)

    def loss_fn(student):
        chosen, rejected = jnp.split(log_probability(logits(student, pairs), pairs) - reference, 2)
        return -jax.nn.log_sigmoid(chosen - rejected).mean()

    return grad(loss_fn)(student), reference


def noisy_teacher(grad, student, teacher, tokens):
    key, next_key = jax.random.split(jax.random.key(tokens[0, 0]))
    targets = logits(teacher, tokens)
    targets *= jax.random.bernoulli(key, 0.5, targets.shape)
    return grad(imitate)(student, tokens, targets), jax.random.normal(next_key)


def teacher_statistics(grad, student, teacher, tokens):
    targets = jax.jit(logits)(teacher, tokens)
    center = targets.mean((0, 1))
    jax.debug.callback(lambda _: None, targets.max())
    gradients = grad(imitate)(student, tokens, targets)
    return gradients, center, log_probability(targets, tokens)


def metrics_of_logits(grad, student, teacher, tokens):
    gradients, scores = grad(with_logits, has_aux=True)(student, tokens)
    distance = jnp.abs(scores - logits(teacher, tokens)).mean()
    return gradients, distance, (scores.argmax(-1) > tokens[:, ::-1]).mean()


def unused_logits(grad, student, teacher, tokens):
    return grad(with_logits, has_aux=True)(student, tokens)[0]


def two_updates(grad, student, teacher, tokens):
    first = optax.tree.sub(student, distillation(grad, student, teacher, tokens))
    return distillation(grad, teacher, first, tokens)


def in_a_scan(grad, student, teacher, tokens):
    def update(student, _):
        return optax.tree.sub(student, distillation(grad, student, teacher, tokens)), None

    return jax.lax.scan(update, student, length=2)[0]


def evaluation(grad, student, teacher, tokens):
    scores = logits(student, tokens)
    values = log_probability(scores, tokens)
    mask = tokens[:, 0] % 3 > 0
    return (values * mask).sum() / mask.sum(), jnp.median(values), values, scores.max()


def drawn_evaluation(grad, student, teacher, tokens):
    key = jax.random.key(teacher[0].argmax())
    latents = jax.random.normal(key, (*tokens.shape, 8))
    return jax.nn.logsumexp(mlp(student[1:], latents), -1)


FITTING = [
    distillation,
    own_teacher,
    preferences,
    noisy_teacher,
    teacher_statistics,
    metrics_of_logits,
    unused_logits,
    two_updates,
    in_a_scan,
    evaluation,
    drawn_evaluation,
]
"""The steps that need not store the logits of the whole batch."""


def batch_norm_teacher(grad, student, teacher, tokens):
    hidden = jax.nn.standardize(embed(teacher, tokens) @ teacher[1], 0)
    targets = hidden @ teacher[2]
    # The root needs a second pass over the micro-batches, and the teacher would add a third.
    return grad(lambda student: jnp.sqrt(imitate(student, tokens, targets)))(student)


def sampling_teacher(grad, student, teacher, tokens):
    def refine(_, targets):
        return logits(teacher, targets.argmax(-1))

    return grad(imitate)(student, tokens, jax.lax.fori_loop(0, 2, refine, logits(teacher, tokens)))


def teacher_before_scan(grad, student, teacher, tokens):
    targets = logits(teacher, tokens)
    return jax.lax.scan(lambda w, _: (grad(imitate)(w, tokens, targets), None), student, length=1)


def teacher_sets_params(grad, student, teacher, tokens):
    targets = logits(teacher, tokens)
    return grad(imitate)(optax.tree.scale(targets.std(), student), tokens, targets)


STAYING = [batch_norm_teacher, sampling_teacher, teacher_before_scan, teacher_sets_params]
"""The steps whose teacher cannot move into the loss."""
