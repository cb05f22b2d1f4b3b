"""Pictures and the command: they appear, labels do not overlap, JSON says what the table says (pictures, files, main)."""

import json

import matplotlib
import networkx as nx
import numpy as np
import pytest
import scipy.io
import scipy.sparse
import torch
from matplotlib import pyplot as plt
from matplotlib.collections import LineCollection
from matplotlib.figure import Figure

matplotlib.use("Agg")

import gossip  # noqa: E402
from graphs import (  # noqa: E402
    complete,
    draw,
    exponential,
    from_adjacency,
    from_edges,
    from_file,
    from_networkx,
    geant,
    germany50,
    grid,
    layout,
    metropolis,
    one_peer_exponential,
    path,
    plot_consensus,
    plot_spectrum,
    push,
    ring,
    star,
    torus,
    uniform,
)
from graphs.__main__ import main  # noqa: E402


@pytest.fixture(autouse=True)
def _close():
    yield
    plt.close("all")


@pytest.mark.parametrize(
    "topology",
    [ring(1), ring(8), star(32), torus(8, 16), exponential(8), geant(), germany50(), from_edges([(0, 1)], n=4)],
)
def test_draw_places_labels_without_overlap(topology):
    ax = draw(topology, labels=True)
    ax.figure.canvas.draw()
    boxes = [text.get_window_extent() for text in ax.texts if text.get_text()]
    assert len(boxes) >= min(topology.n, 20) * 0.8
    for k, a in enumerate(boxes):
        for b in boxes[:k]:
            assert a.x0 >= b.x1 - 1 or b.x0 >= a.x1 - 1 or a.y0 >= b.y1 - 1 or b.y0 >= a.y1 - 1


def test_draw_uses_arrows_for_one_way_edges_and_marks_negative_weights():
    assert len(draw(exponential(8)).patches) == 16  # ±4 is the same edge both ways
    assert not draw(ring(8)).patches
    W = metropolis(ring(3)).to_dense()
    W[0, 1] = W[1, 0] = -0.5
    grey, red = (c for c in draw(W).collections if isinstance(c, LineCollection))
    assert len(grey.get_segments()) == 2
    assert len(red.get_segments()) == 1
    assert grey.get_linestyles() != red.get_linestyles()
    one_way = draw(uniform(ring(5, directed=True)))
    assert len(one_way.patches) == 5


def test_long_legend_of_a_complex_spectrum_fits_its_panel():
    names = ("ring", "grid", "equidyn", "one_peer_exponential, product of 5 rounds")
    ax = plot_spectrum(dict.fromkeys(names, uniform(exponential(8))))
    ax.figure.draw_without_rendering()
    legend, frame = ax.get_legend().get_window_extent(), ax.get_window_extent()
    assert frame.x0 <= legend.x0 < legend.x1 <= frame.x1
    assert legend.y0 > ax.transData.transform((0, 1))[1]


def test_spectrum_and_consensus_plots_have_expected_data_and_labels():
    ax = plot_spectrum({"ring": metropolis(ring(8)), "path": metropolis(path(8))})
    assert [text.get_text() for text in ax.get_legend().get_texts()] == ["ring: gap 0.195", "path: gap 0.0507"]
    assert plot_spectrum(uniform(exponential(8))).get_xlabel() == "real part"
    x0 = torch.arange(8.0, dtype=torch.float64)
    _, distances = gossip.consensus(x0, ring(8), rounds=20, history=True)
    ax = plot_consensus(ring(8), x0, 20, measured=distances)
    assert ax.lines[2].get_ydata() == pytest.approx(ax.lines[0].get_ydata()[ax.lines[2].get_xdata()])
    assert [line.get_label().split(",")[0] for line in ax.lines] == ["predicted", "bound", "measured"]
    assert ax.lines[0].get_ydata()[0] == pytest.approx(5.25)
    assert len(plot_consensus(one_peer_exponential(8), x0, 2).lines) == 1


@pytest.mark.slow
def test_zeros_are_drawn_and_marked_on_the_logarithmic_axis():  # PLOT-02
    for mixing, x0, measured in [
        (complete(4), None, None),
        (ring(4), torch.ones(4), None),
        (ring(4), None, [1.0, 0.0]),
    ]:
        ax = plot_consensus(mixing, x0, 3, measured=measured)
        ax.figure.canvas.draw()
        assert ax.lines[-1].get_label().endswith(", or 0")
        floor = ax.lines[-1].get_ydata()[0]
        assert all(1e-17 < floor <= y for line in ax.lines for y in line.get_ydata())


def test_spectrum_plot_fits_large_eigenvalues_and_draw_rejects_size_mismatch():
    ax = plot_spectrum(torch.tensor([[2.0, -1.0], [-1.0, 2.0]]))
    assert ax.get_ylim()[1] > 3
    with pytest.raises(ValueError, match="W mixes 8 workers and the topology has 4"):
        draw(ring(4), metropolis(ring(8)))


def test_graphs_command_prints_report_and_saves_figure(tmp_path, capsys):
    figure = tmp_path / "ring.png"
    assert main(["ring", "n=16", "--figure", str(figure)]) == 0
    out = capsys.readouterr().out
    assert "0.949253" in out
    assert "D² is not safe" in out
    assert figure.read_bytes()[:4] == b"\x89PNG"
    assert main(["base_graph", "n=6", "k=1", "--figure", str(tmp_path / "b.png")]) == 0
    assert main(["compare", "ring", "exponential", "base_graph", "n=8", "--figure", str(tmp_path / "c.png")]) == 0
    assert "exact after" in capsys.readouterr().out
    assert (tmp_path / "c.png").stat().st_size > 5000


@pytest.mark.parametrize("make", [lambda: draw(ring(4)), lambda: plot_consensus(ring(4), rounds=2)])
def test_many_pictures_raise_no_warning(make):
    for _ in range(25):
        make()
    assert len(plt.get_fignums()) == 25
    plt.close("all")


def test_graphs_command_plots_measured_curves_that_match_predictions(tmp_path, monkeypatch):
    figures: list = []
    monkeypatch.setattr(Figure, "savefig", lambda figure, *_, **__: figures.append(figure))
    assert main(["compare", "ring", "one_peer_exponential", "equidyn", "n=8"]) == 0
    assert main(["equidyn", "n=8"]) == 0
    compared, single = (figure.axes[-1].lines for figure in figures)
    *compared, floor = compared
    assert floor.get_label().endswith("or 0")
    assert len(compared) == 6
    for line, dots in [*zip(compared[::2], compared[1::2]), (single[0], single[1])]:
        rounds = dots.get_xdata()
        assert torch.allclose(
            torch.tensor(line.get_ydata())[rounds], torch.tensor(dots.get_ydata()), rtol=1e-3, atol=1e-12
        )


def test_graphs_command_prints_json(capsys):
    assert main(["geant", "--json"]) == 0
    row = json.loads(capsys.readouterr().out)
    assert row["workers"] == 37
    assert row["gap"] == pytest.approx(0.0234886, abs=1e-6)
    assert main(["compare", "ring", "star", "n=8", "--json"]) == 0
    assert set(json.loads(capsys.readouterr().out)) == {"ring", "star"}
    assert main(["ring", "--json", "n=1"]) == 0
    assert json.loads(capsys.readouterr().out)["gap"] == 1
    assert main(["erdos_renyi", "n=6", "p=0.0", "allow_disconnected=true", "--json"]) == 0
    row = json.loads(capsys.readouterr().out)
    assert row["gap"] == 0
    assert row["connected"] is False


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["torus", "n=7"], "n is 7"),
        (["ring", "m=7"], "has no argument 'm'"),
        (["ring"], "missing"),
        (["Atlantis"], "unknown"),
        (["metropolis", "n=4"], "takes another graph as input"),
        (["n=4"], "Expected one graph"),
        (["ring", "star", "n=4"], "after `compare`"),
        (["slem"], "slem"),
    ],
)
def test_graphs_command_reports_invalid_arguments_in_one_line(words, message, capsys):
    assert main(words) == 2
    out = capsys.readouterr().out
    assert message in out
    assert out.count("\n") == 1


@pytest.mark.slow
def test_a_figure_that_cannot_be_saved_is_an_error_in_one_line(tmp_path, capsys):
    assert main(["ring", "n=4", "--figure", str(tmp_path / "none" / "x.png")]) == 2
    assert "error: [Errno 2] No such file" in capsys.readouterr().out


def test_from_file_reads_supported_formats_and_rejects_malformed_files(tmp_path):
    t = from_edges([(0, 1), (1, 2), (2, 3)], lengths=[1.0, 2.5, 3.0])
    (tmp_path / "a.txt").write_text("# km\n0 1 1.0\n1,2,2.5\n\n2\t3\t3\n")
    assert from_file(tmp_path / "a.txt") == t
    nx.write_graphml(nx.petersen_graph(), tmp_path / "p.graphml")
    assert from_file(tmp_path / "p.graphml") == from_networkx(nx.petersen_graph())
    A = nx.to_numpy_array(nx.path_graph(4))
    np.save(tmp_path / "a.npy", A)
    scipy.sparse.save_npz(tmp_path / "a.npz", scipy.sparse.csr_array(A))
    scipy.io.mmwrite(tmp_path / "a.mtx", scipy.sparse.coo_array(A))
    for name in ("a.npy", "a.npz", "a.mtx"):
        assert from_file(tmp_path / name) == path(4)
    (tmp_path / "names.csv").write_text("Oslo,Bern\nBern,Rome\n")
    assert from_file(tmp_path / "names.csv", directed=True).names == ("Oslo", "Bern", "Rome")
    places = from_edges([(3, 0), (0, 1), (1, 2)])
    nx.write_edgelist(nx.Graph([(3, 0, {"weight": 2}), (0, 1), (1, 2)]), tmp_path / "nx.edgelist")  # 3 0 {'weight': 2}
    for name, text in [
        ("titles.csv", "source,target\n3,0\n0,1\n1,2\n"),
        ("excel.csv", '\ufeff"a","b"\n"3","0"\n"0","1"\n"1","2"\n'),
    ]:
        (tmp_path / name).write_text(text, encoding="utf-8")
    np.savetxt(tmp_path / "floats.txt", [(3, 0), (0, 1), (1, 2)])  # 3.000000000000000000e+00
    for name in ("nx.edgelist", "titles.csv", "excel.csv", "floats.txt"):
        assert from_file(tmp_path / name) == places
    (tmp_path / "towns.csv").write_text("From,To,km\nNew York,Oslo,5900\n")
    assert from_file(tmp_path / "towns.csv").names == ("New York", "Oslo")
    (tmp_path / "zoo.gml").write_text(
        'graph [ node [ id 1 label "None" ] node [ id 0 label "None" ] edge [ source 0 target 1 ] ]'
    )
    assert from_file(tmp_path / "zoo.gml") == path(2)
    (tmp_path / "few.edges").write_text("0 1\n")
    assert from_file(tmp_path / "few.edges", n=4).isolated == (2, 3)
    for name, text, message in [
        ("b.txt", "0 1 2 3\n", "line 1"),
        ("c.txt", "0 1 far\n", "is not a number"),
        ("d.txt", "0 1 2\n1 2\n", "1 of 2 lines"),
        ("e.doc", "0 1\n", "unsupported suffix '.doc'"),
        ("g.graphml", "0 1\n", "g.graphml cannot be read by networkx"),
    ]:
        (tmp_path / name).write_text(text)
        with pytest.raises(ValueError, match=message):
            from_file(tmp_path / name)
    with pytest.raises(ValueError, match="is not a file"):
        from_file(tmp_path / "none.txt")
    for n in (2, 3):
        np.savetxt(tmp_path / "matrix.txt", np.ones((n, n)))
        with pytest.raises(ValueError, match=rf"matrix of {n} workers.*matrix=True"):
            from_file(tmp_path / "matrix.txt")


@pytest.mark.parametrize("dpi", [72, 300])
def test_arrows_lie_where_matplotlibs_own_style_puts_them(dpi):
    ax = draw(ring(5, directed=True), ax=Figure(dpi=dpi).subplots(), labels=False)
    ax.figure.draw_without_rendering()
    ours = [arrow.get_window_extent().extents for arrow in ax.patches]
    for arrow in ax.patches:
        arrow.set_connectionstyle("arc3")
    assert len(ours) == 5
    np.testing.assert_allclose(ours, [arrow.get_window_extent().extents for arrow in ax.patches], atol=0.05)


@pytest.mark.parametrize("sides", [(3, 3), (4, 4), (2, 8), (20, 20), None])
def test_grid_is_drawn_flat(sides):
    graph = grid(*sides or (5, 5))
    if sides is None:
        graph = from_edges(np.random.RandomState(0).permutation(25)[graph.edge_index.T.numpy()], directed=True)
    points = layout(graph)
    distances = np.linalg.norm(points[:, None] - points, axis=2) + 9 * np.eye(graph.n)
    assert distances[tuple(graph.edge_index.numpy())].max() < 1.2 * distances.min()


def test_round_of_pairs_shows_its_edges_and_the_labels_of_idle_workers():
    ax = draw(metropolis(from_edges([(0, 1), (2, 3)], n=6)))
    assert [np.linalg.norm(a - b) for a, b in ax.collections[0].get_segments()] == pytest.approx([1, 1])
    assert [text.get_text() for text in ax.texts if text.get_color() != "white"] == ["4", "5"]


def test_only_positions_on_a_map_are_taken_for_degrees():
    square = nx.cycle_graph(4)
    nx.set_node_attributes(square, dict(enumerate([(0, 0), (80, 0), (80, 80), (0, 80)])), "pos")
    assert np.ptp(layout(square), axis=0).tolist() == [80, 80]
    assert np.ptp(layout(germany50())[:, 0]) < 0.7 * np.ptp(germany50().positions[:, 0].numpy())


def test_arrows_of_a_mixing_matrix_follow_its_weights():
    W = push(from_edges([(0, 1), (1, 2), (2, 3), (3, 0), (0, 2)], directed=True))
    read = from_adjacency(W)

    def list_arrows(ax):
        ax.figure.draw_without_rendering()
        return sorted((*np.round(arrow.get_path().vertices[0], 3), arrow.get_linewidth()) for arrow in ax.patches)

    assert list_arrows(draw(read)) == list_arrows(draw(read, W)) == list_arrows(draw(W))


def test_named_graphs_share_a_panel_of_consensus():
    named = {"ring": ring(8), "one peer": one_peer_exponential(16)}
    ax = plot_consensus(named, rounds=2, measured={"ring": [5.0, 4.0]})
    assert [text.get_text() for text in ax.get_legend().get_texts()] == list(named)
    first, dots, second = ax.lines
    assert first.get_color() == dots.get_color() != second.get_color()
    assert second.get_ydata() == pytest.approx(plot_consensus(named["one peer"], rounds=2).lines[0].get_ydata())
    with pytest.raises(ValueError, match="measured as a dict"):
        plot_consensus(named, measured=[1.0])


def test_path_is_drawn_as_an_open_ring():
    assert layout(path(16)) == pytest.approx(layout(ring(16)))


def test_drawing_a_matrix_from_a_file_shows_its_messages_and_warns_of_no_rule(tmp_path, caplog):
    W = (np.eye(6) + np.roll(np.eye(6), 1, 1)) / 2
    np.save(tmp_path / "W.npy", W)
    np.save(tmp_path / "stack.npy", np.stack([W, W.T]))
    from_matrix, from_path = (draw(each) for each in (W, from_file(tmp_path / "W.npy")))
    draw(from_file(tmp_path / "stack.npy"))
    assert not caplog.records
    arrows = [sorted(np.round(patch._posA_posB, 6).tolist() for patch in ax.patches) for ax in (from_matrix, from_path)]
    assert len(arrows[0]) == 6
    assert arrows[0] == arrows[1]


@pytest.mark.parametrize("make", [Figure, lambda: Figure().subfigures(1, 2)[0]])
@pytest.mark.parametrize("n", [6, 16])
def test_draw_labels_the_axes_of_a_figure_that_pyplot_does_not_manage(make, n):
    assert len(draw(ring(n), ax=make().add_subplot()).texts) == n


def test_names_with_dollar_signs_stay_text():
    ax = Figure().subplots()
    draw(from_networkx(nx.cycle_graph(["a$_$b", "$1-$2", "c"])), ax=ax)
    assert [text.get_parse_math() for text in ax.texts] == [False] * 3


def test_a_valid_formula_in_a_name_is_drawn_as_that():
    ax = Figure().subplots()
    draw(from_networkx(nx.cycle_graph(["$x_1$", "$_$", "n $x$", r"$\times$2"])), ax=ax)
    assert {text.get_text() for text in ax.texts if text.get_parse_math()} == {"$x_1$", "n $x$", r"$\times$2"}
