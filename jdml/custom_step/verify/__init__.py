"""``step.verify``, which compares one call of a custom step with the user's function.

The results alone would not do: Adam hides a wrong factor in a gradient, a warm-up hides the whole
update, and Adam turns the rounding of a gradient near zero into a full step. Both sides therefore
also return their gradients, and the reference then continues with those of the step::

    step:       g = planned_gradient(w, x);    new = update(w, g)
    reference:  h = jax.grad(loss)(w, x);      expected = update(w, g)
    compared:   g with h, and new with expected

Reading order:

1. ``taps`` reads and replaces marked arrays inside a program.
2. ``tapped_program`` and ``reference`` are the two sides.
3. ``layout`` lists where the reference can run, and ``memory`` chooses where it fits.
4. ``outcomes`` names their arrays, and ``compression`` measures what codecs do to the gradients.
5. ``verifier`` runs it all, with the tolerances and the report of ``jdml.step.verify``.
"""
