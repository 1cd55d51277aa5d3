"""The kinds of gradient that a step can take. Each implements ``interface.Gradient``.

=========================  ======================  ================================================
kind                       class                   result
=========================  ======================  ================================================
exact                      ``LossGradient``        the whole batch's gradient, in any micro-batches
per part                   ``LossGradient``        the mean over micro-batches with separate losses
partial                    ``LossGradient``        one unreduced term of the gradient per worker
scaled                     ``ScaledGradient``      any of these in float16, repeated on overflow
per worker                 ``WorkerGradient``      one of the first three on each worker
in the backward pass       ``InBackwardGradient``  the same, to be exchanged layer by layer
clipped and noised         ``PrivateGradient``     DP-SGD's gradient (``jdml.train.privacy``)
=========================  ======================  ================================================

``jdml.jit`` takes one of the first four for each loss of a step. The Trainer and ``make_step`` take
one of the last three.
"""
