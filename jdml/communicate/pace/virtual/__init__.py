"""Backend "virtual time": simulates the order and the duration of an asynchronous run."""
