"""Cuts a loss into *terms*, which each batch computes, and a *formula*, which is applied once.

The mean of two batches' masked means is not the masked mean of their examples. But the sums in it
add up. A median has no such sums, so its terms are the values of the examples::

    rmse = sqrt((errors * mask).sum() / mask.sum())   # Before
    terms = (errors * mask).sum(), mask.sum()         # After, for each batch
    rmse = sqrt(total[0] / total[1])                  # once

    middle = median(abs(model(x) - y))                # Before
    terms = abs(model(x) - y)                         # After, for each batch
    middle = median(concatenate(all_terms))           # once

A *total* is a sum, a maximum or a minimum over the examples. The number of examples is a sum too.
In a jaxpr it is just a literal, so the analysis compares the trace with one of twice the examples.
That also shows which arrays *grow* with the batch, and so hold examples.

A total that is applied to the examples, as in ``x - x.mean()``, is *feedback*. A second pass over
the batches gets its value for all of them, and so can compute the sums that depend on it.

A result that mixes examples in any other way has the batch size in its shapes and literals. Its
formula is therefore cut from another trace, with as many examples as all batches together.

The *model* is all that leads to a layer, such as a matmul with weights. It sees one batch at a
time, even if it mixes examples, as experts with a capacity do.

Reading order: ``roles`` has the rules for one equation, ``analysis`` applies them to a jaxpr,
``cutting`` finds the terms, and ``formulas`` computes the rest.
"""
