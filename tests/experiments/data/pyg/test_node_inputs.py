"""A node task trains on ordinary data and on the right nodes, or names the cause."""

from functools import partial

import pytest
import torch

import experiments
import graphs
from experiments.data.tasks.named_graphs import load
from experiments.data.tasks.nodes import Nodes
from graphs.pyg import import_pyg

GCNConv = import_pyg("nn").GCNConv
IDS = torch.arange(34)
HALVES = IDS // 17
run = partial(experiments.run, rounds=1, folder=None, progress=False)


def club(**fields):
    return load("KarateClub").clone().update({"y": HALVES, "num_nodes": 34, **fields})


def gradients(task):
    return task.gradient(task.initial().repeat(task.n, 1), torch.arange(task.n), 0)[0]


class Embedded(torch.nn.Module):
    def __init__(self, look_up, rows=34):
        super().__init__()
        self.look_up = look_up
        self.table = torch.nn.Embedding(rows, 34)
        self.conv = GCNConv(34, 2)

    def forward(self, data):
        return self.conv(self.look_up(self.table, data), data.edge_index)


@pytest.mark.parametrize("convert", [torch.Tensor.int, torch.Tensor.bool, torch.Tensor.tolist, torch.Tensor.numpy])
def test_labels_and_parts_are_converted(convert):
    task = Nodes(club(y=convert(HALVES)), 2, part=convert(HALVES))
    assert torch.equal(gradients(task), gradients(Nodes(club(), 2, part=HALVES)))


@pytest.mark.filterwarnings("ignore:Sparse")
@pytest.mark.parametrize("method", ["to_sparse", "to_sparse_csr", "long", "numpy"])
def test_features_are_converted(method):
    task = Nodes(club(x=getattr(torch.eye(34), method)()), 2)
    assert torch.equal(gradients(task), gradients(Nodes(club(), 2)))


@pytest.mark.parametrize(
    ("fields", "options", "message"),
    [
        ({"x": None}, {}, "torch.ones"),
        ({"x": IDS}, {}, "data.n_id"),
        ({"x": IDS[:, None]}, {"model": Embedded(lambda table, data: table(data.x[:, 0]))}, r"x\.long"),
        ({"x": IDS[:, None]}, {"model": Embedded(lambda table, data: table.weight[data.x[:, 0]])}, r"x\.long"),
        ({"y": torch.ones(34, 3)}, {}, "one class for each"),
        ({"y": HALVES * 10**12}, {}, "Number the classes from 0"),
        ({"edge_index": torch.tensor([[0], [34]])}, {}, "names node 34"),
        ({}, {"part": [0, 1]}, "each of the 34 nodes"),
        ({}, {"model": GCNConv(34, 1)}, "each of 2 classes"),
        ({}, {"model": Embedded(lambda table, data: table.weight)}, "wrong rows.*data.n_id"),
        ({}, {"model": Embedded(lambda table, data: table.weight, rows=35)}, "wrong rows"),
    ],
)
def test_unsupported_inputs_get_their_remedy(fields, options, message):
    with pytest.raises(ValueError, match=message):
        run(Nodes(club(**fields), 2, **options))


@pytest.mark.parametrize(
    "look_up", [lambda table, data: table(data.n_id), lambda table, data: torch.cat([data.x, table.weight])]
)
def test_node_ids_and_appended_rows_give_the_gradient_of_the_whole_graph(look_up):
    model = Embedded(look_up)
    whole, split = (Nodes(club(n_id=IDS), n, model, halo=2) for n in (1, 5))
    assert min(len(view.x) for view in split.views) < 34
    torch.testing.assert_close(gradients(split).mean(0), gradients(whole)[0])


class Padded(torch.nn.Linear):
    def forward(self, x, edge_index):
        return x.new_zeros(34, 2).index_add(0, edge_index[1], super().forward(x)[edge_index[0]])


def test_rows_that_are_padded_to_the_whole_graph_train_with_a_caveat(caplog):
    model = Padded(34, 2)
    whole, split = (Nodes(club(), n, model) for n in (1, 3))
    torch.testing.assert_close(gradients(split).mean(0), gradients(whole)[0])
    assert caplog.text.count("Unless it only appends them") == 1


@pytest.mark.parametrize("outside", [-1, 2, 9])
def test_nodes_without_a_worker_get_a_caveat(outside, caplog):
    task = Nodes(club(), 2, part=torch.where(IDS < 20, IDS % 2, outside))
    result = run(task, graph=task.topology)
    assert task.topology == graphs.path(2)
    assert caplog.text.count("no worker gets 14 of 34 nodes, with 1 of 4 training nodes") == 1
    assert "some nodes belong to no worker" in str(experiments.compare([result]))
    assert "\n3 training nodes" in task.report()


def test_table_counts_training_nodes_and_names_workers_without_any():
    lines = Nodes(club(), 3, part=IDS // 12).report().splitlines()
    assert "0.500 on average, 0.750 at most (worker 2;" in lines[0]
    assert lines[1] == "1 of 3 workers have no training node: 1"
    assert [" ".join(line.split()) for line in lines[3:5]] == ["0 3 0.250 3 ·", "2 1 0.750 · 1"]


def test_halo_ends_when_it_stops_growing():
    assert [len(view.x) for view in Nodes(club(), 2, halo=10**12).views] == [34, 34]


def test_missing_features_are_named(caplog):
    result = run(Nodes(club(x=torch.eye(34) / 0), 2))
    assert "data.x has NaN" in caplog.text
    assert "data.x has NaN" in str(result)
    assert "optimizer.lr" not in str(result)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"graph": "quotient"}, "graph=task.topology"),
        ({"attack": "label_flip"}, "Nodes cannot flip"),
        ({"data": {"loss": torch.nn.NLLLoss()}}, "unweighted cross-entropy"),
    ],
)
def test_unsupported_options_name_their_cause(options, message):
    with pytest.raises(Exception, match=message):
        run(Nodes(club(), 4), **options)


def test_one_graph_is_not_taken_for_a_data_set():
    with pytest.raises(ValueError, match=r"Nodes\(data, n, model\)"):
        run(GCNConv(34, 2), club())
