"""Shards each example over the mesh axis ``seq``, along whichever of its dims costs least.

The elements of that dim are called *positions*, whether they are tokens, rows of an image, frames,
windows, points or edges. No module knows kinds of models. In reading order:

1. ``dims`` follows one dim of an example through the graph.
2. ``exchanges`` lists what each operation then sends.
3. ``search`` tries each dim, and keeps the cheapest.
4. ``constraints`` turns the result into sharding constraints.

These analyses only decide on constraints, so a wrong guess costs time but cannot change a value.
"""
