"""Backend "threads": asynchronous workers in one process, with a thread and a device each.

::

    task = OptaxTask(loss_fn, optax.sgd(0.1), batches)
    server = Server(params, Rule(stale_synchronous(4), add(1 / 8)), num_workers=8)
    workers = [SgdWorker(k, task) for k in range(8)]
    run_threads(server, workers, num_versions=1000)
    run_threads(server, workers, num_versions=2000)  # continues the run

``jdml.train.save_run`` saves a checkpoint of such a run between two calls.
"""
