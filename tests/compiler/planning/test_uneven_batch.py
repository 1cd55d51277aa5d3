"""Data parallelism is a candidate even if the devices do not divide the batch's largest array."""

import optax
import pytest
from rich.console import Console

import jdml
from benchmarks.zoo.sparse import graph_network
from jdml.sharding.programs.memory import peak_bytes

pytestmark = pytest.mark.slow


def make_trainer(**options):
    model = graph_network(1025, 2048)
    return jdml.Trainer(model.create, model.loss_fn, optax.sgd(0.1), model.batch, **options)


def test_replicas_share_the_edges_of_a_graph_with_uneven_nodes():
    console = Console(record=True, width=400)
    assert make_trainer(console=console).mesh.shape["data"] == 8
    assert "batch size of 1025 and 2048" in console.export_text()


def test_uneven_nodes_are_sharded_and_so_fit():
    compiled = make_trainer(memory=6e6).lower().compile()
    assert peak_bytes(compiled) <= 6e6
