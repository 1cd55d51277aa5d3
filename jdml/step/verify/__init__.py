"""``verify``, which compares one planned step with its *reference*, the user's own program.

The results alone would not do: Adam hides a wrong factor in a gradient, a warm-up hides the whole
update, and Adam turns the rounding of a gradient near zero into a full step. Both sides therefore
also return their gradients, and the reference then continues with those of the step::

    step:       g = planned_gradient(w, x);    new = update(w, g)
    reference:  h = jax.grad(loss)(w, x);      expected = update(w, g)
    compared:   g with h, and new with expected

The reference has none of jdml's rewrites. An *outcome* holds the loss, the gradients and the new
state that either side has computed. A *probe* runs the reference again, with weights that differ in
their last bits, to show how much of an error rounding explains.

Reading order:

1. ``step_under_test`` is what the Trainer and ``jdml.jit`` supply; ``verifier`` is the procedure.
2. ``layout`` lists where the reference can run, ``memory`` chooses, and ``reference`` runs it.
3. ``outcome`` holds what both sides have computed, and measures the errors.
4. ``comparison`` and ``rounding`` find out whether rounding explains these, ``unstable`` leaves
   out what it changes abruptly, and ``exact_matmuls`` repeats the comparison if an accelerator's
   rounding leaves the answer open.
5. ``exchange_errors`` and ``harmful_errors`` judge what a codec does to each gradient.
6. ``result`` is the verdict and its message.
"""
