"""What several benchmarks share.

``crew`` and ``scripts`` start processes. ``namespaces``, ``delay`` and ``s3_server`` build networks
on one machine. ``methods`` names the exchanges, and ``machine`` prints the tables.

The other modules serve benchmarks that train beside a peer, each contender in processes of its own.
A contender is one module with a subclass of ``worker.Worker``, usually of ``jax_worker.JaxTrainer``
or ``torch_worker.TorchTrainer``. A benchmark starts it on each linked machine with
``driver.contender``, and then calls its methods by name. ``task`` has what all contenders must
agree on. Of these only ``jax_worker`` imports JAX, and only ``torch_worker`` imports PyTorch.
"""
