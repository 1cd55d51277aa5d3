"""Connects the protocol to a run of :mod:`jdml.train`, and to its devices.

``run`` is the entry. It joins the job (``start``), and gives the loop a ``hook`` that asks the
protocol's threads (``runner``) what to do after each step. ``weights`` and ``transfer`` copy the
weights between the devices and the protocol's vectors.

On the host the weights are one flat vector. A *span* is a contiguous range of that vector.
"""
