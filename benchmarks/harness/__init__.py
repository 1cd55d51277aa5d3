"""What several benchmarks share, with each other or with the tests.

``crew`` and ``scripts`` start processes. ``namespaces`` and ``delay`` build networks on one
machine, ``s3_server`` and ``emulator`` serve buckets in them, and ``simulation`` runs islands in
virtual time. ``methods`` names the exchanges, ``largest_exchange`` reads a compiled step, and
``machine`` prints the tables.

The other modules serve benchmarks that train beside a peer, each contender in processes of its own.
A contender is one module with a subclass of ``worker.Worker``, usually of ``jax_worker.JaxTrainer``
or ``torch_worker.TorchTrainer``. A benchmark starts it on each linked machine with
``driver.contender``, and then calls its methods by name. ``task`` has what all contenders must
agree on. Of these only ``jax_worker`` imports JAX, and only ``torch_worker`` imports PyTorch.
"""
