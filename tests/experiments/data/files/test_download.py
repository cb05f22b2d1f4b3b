"""Named data sets, on small files of the real formats that a server on loopback offers."""

import dataclasses
import gzip
import hashlib
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer

import filelock
import numpy as np
import pytest
import torch

from experiments.config.options import make_config
from experiments.data.files import download
from experiments.data.tasks import beer, cifar, fashion, wikitext
from experiments.runners.building import task_of
from graphs import delimited
from tests.support import datasets


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.asked.append(self.path)
        data, start = self.server.files.get(self.path, b""), 0
        if self.server.ranges and "Range" in self.headers:
            start = int(self.headers["Range"].removeprefix("bytes=").removesuffix("-"))
        self.send_response(404 if not data else 416 if start >= len(data) else 206 if start else 200)
        self.send_header("Content-Length", max(0, len(data) - start))
        self.end_headers()
        part = data[start:][: self.server.cuts.pop(0) if self.server.cuts else None]
        self.server.sent += len(part)
        self.wfile.write(part)


@pytest.fixture
def server(tmp_path, monkeypatch):
    """The only mirror of a machine without data. `server.offer(source, files)` publishes files, with their checksums."""

    def offer(source, files):
        assert files.keys() == source.downloads.keys()
        for name, data in files.items():
            http.files[f"/{source.title.lower()}/{name}"] = data
            monkeypatch.setitem(source.downloads, name, hashlib.md5(data).hexdigest())

    with HTTPServer(("127.0.0.1", 0), Handler) as http:
        http.files, http.asked, http.offer, http.url = {}, [], offer, f"http://127.0.0.1:{http.server_port}"
        http.ranges, http.cuts, http.sent = True, [], 0  # the next connections break after so many bytes
        names = {
            "GOSSIP_MIRROR": http.url,
            "GOSSIP_DATA": tmp_path,
            "XDG_CACHE_HOME": tmp_path,
            "no_proxy": "127.0.0.1",
        }
        for name, value in (names | {"GOSSIP_OFFLINE": 0}).items():
            monkeypatch.setenv(name, str(value))
        monkeypatch.setattr(fashion, "DEBIAN", tmp_path / "none")
        threading.Thread(target=http.serve_forever, args=(0.01,), daemon=True).start()
        yield http
        http.shutdown()


@pytest.mark.parametrize(
    ("name", "source", "files", "shape", "classes"),
    [
        ("mnist", fashion.MNIST, datasets.mnist(), (1, 28, 28), 10),
        ("fashion", fashion.FASHION, datasets.mnist(), (784,), 10),
        ("cifar10", cifar.SOURCES[10], datasets.cifar(10), (3, 32, 32), 10),
        ("cifar100", cifar.SOURCES[100], datasets.cifar(100), (3, 32, 32), 100),
    ],
)
def test_images_are_downloaded_once_and_standardised(server, capsys, name, source, files, shape, classes):
    server.offer(source, files)
    words = [f"task={name}", "n=2", "batch=4", "task.model=lenet"]
    inputs, targets = task_of(make_config(words)).tested(0, datasets.COUNT)
    torch.testing.assert_close(inputs, torch.from_numpy(datasets.pixels(*shape)) / 255)
    assert targets.max() == classes - 1
    assert f"{next(iter(files))}: " in capsys.readouterr().err  # the progress bar

    task = task_of(make_config([*words, "task.standardise=true", "task.augment=true"]))
    assert len(server.asked) == len(files)
    channels = task.tested(0, datasets.COUNT)[0].view(datasets.COUNT, 3 if "cifar" in name else 1, -1)
    assert channels.mean((0, 2)).abs().max() < 1e-5
    assert (channels.std((0, 2), correction=0) - 1).abs().max() < 1e-5
    assert task.batch(torch.arange(2), 0)[0].mean() < -0.1  # the border that a shift adds is black
    assert task.gradient(task.initial().repeat(2, 1), torch.arange(2), 0)[0].isfinite().all()


def test_a9a_is_downloaded_and_has_the_papers_scaling_and_penalty(server):
    server.offer(beer.A9A, {"a9a": b"+1 1:1 3:1\n-1 2:1\n+1 1:1\n-1 2:1 3:1\n", "a9a.t": b"+1 1:1\n-1 2:1\n"})
    task = task_of(make_config(["study=beer_a9a", "n=2", "batch=null", "dtype=float64"]))
    assert server.asked == ["/a9a/a9a", "/a9a/a9a.t"]
    x = torch.tensor([[0, 1, 0, 1], [0, 1, 1, 1], [1, 0, 1, 1], [1, 0, 0, 1]]).double()  # sorted by label
    x /= torch.linalg.matrix_norm(x, 2) / (2 * 4**0.5)
    w = torch.tensor([1.0, -2.0, 0.5, 0.25]).double()
    logistic = ((x @ w).sigmoid() - torch.tensor([0, 0, 1, 1]))[:, None] * x
    expected = logistic.view(2, 2, 4).mean(1) + 0.1 * w / (1 + w**2) ** 2
    torch.testing.assert_close(task.gradient(w.repeat(2, 1), torch.arange(2), 0)[0], expected)
    assert task.evaluate(w[None])["accuracy"].item() == 1


def test_a9a_that_was_cut_short_gives_a_warning(tmp_path, caplog):
    for rows, is_cut in ((32_561, False), (4_000, True)):
        (tmp_path / "a9a").write_text("+1 1:1\n" * (rows - 2000) + "-1 2:1\n" * 2000)
        (tmp_path / "a9a.t").write_text("+1 1:1\n" * 16_281)
        task_of(make_config(["study=beer_a9a", "n=2", f"task.path={tmp_path}"]))
        assert ("have 4,000 and 16,281" in caplog.text) == is_cut
        assert ("a9a has" in caplog.text) == is_cut


def test_beer_mnist_has_unscaled_pixels_and_normal_initial_weights(server):
    server.offer(fashion.MNIST, datasets.mnist())
    task = task_of(make_config(["study=beer_mnist", "n=2", "batch=4"]))
    assert torch.equal(task.tested(0, datasets.COUNT)[0], torch.from_numpy(datasets.pixels(784)).float())
    assert task.initial().shape == (785 * 32 + 33 * 10,)
    assert task.initial().std().item() == pytest.approx(0.1, rel=0.02)


def test_wikitext_is_tokenized_by_word_and_partitioned_by_article(server):
    server.offer(wikitext.SOURCE, datasets.wikitext())
    task = task_of(
        make_config(["task=wikitext2", "n=4", "task.model.width=4", "partition=by_column", "partition.column=article"])
    )
    inputs, targets = task.tested(0, 1)
    assert inputs[0, :6].tolist() == [0, 1, 2, 1, 0, 0]  # <eos> = Title = <eos> <eos>
    assert torch.equal(inputs[0, 1:], targets[0, :-1])
    assert all((part.diff() == 1).all() for part in task.partition)
    assert task.evaluate(0 * task.initial()[None])["perplexity"].item() == pytest.approx(10)  # different words


def test_a_damaged_download_is_not_kept_and_the_next_mirror_is_tried(server, tmp_path, monkeypatch):
    server.offer(wikitext.SOURCE, datasets.wikitext())
    server.files["/cut/wikitext-2-v1.zip"] = server.files["/wikitext-2/wikitext-2-v1.zip"][:100]
    monkeypatch.delenv("GOSSIP_MIRROR")
    mirrors = [f"{server.url}/{name}/" for name in ("gone", "cut", "wikitext-2")]
    with pytest.raises(FileNotFoundError, match=f"404.*MD5 checksum.*Put wikitext-2-v1.zip from .* into {tmp_path}"):
        dataclasses.replace(wikitext.SOURCE, mirrors=mirrors[:2]).get()
    assert {file.name for file in (tmp_path / "wikitext-2").iterdir()} <= {".lock"}
    assert len(dataclasses.replace(wikitext.SOURCE, mirrors=mirrors).get()) == 3


def test_jobs_that_start_together_download_once(server):
    server.offer(cifar.SOURCES[10], datasets.cifar(10))
    with ThreadPoolExecutor(3) as pool:
        assert [len(train[1]) for train, _ in pool.map(cifar.load, [None] * 3)] == [100] * 3
    assert len(server.asked) == 1


def test_offline_error_names_a_folder_from_which_the_archive_loads(server, tmp_path, monkeypatch):
    monkeypatch.setenv("GOSSIP_OFFLINE", "1")
    with pytest.raises(FileNotFoundError, match=f"Put cifar-100-python.tar.gz from .* into {tmp_path / 'cifar-100'},"):
        cifar.load(None, 100)
    datasets.put({name: data[:999] for name, data in datasets.cifar(100).items()}, tmp_path / "cifar-100")
    with pytest.raises(ValueError, match="cannot be unpacked"):
        cifar.load(None, 100)
    datasets.put(datasets.cifar(100), tmp_path / "cifar-100")
    assert cifar.load(None, 100)[1][1][:2].tolist() == [0, 99]
    assert not server.asked


def test_binary_cifar100_reads_the_fine_label_from_the_second_byte(tmp_path):
    rows = np.c_[np.tile(np.uint8([19, 99]), (datasets.COUNT, 1)), datasets.pixels(3072)].tobytes()
    (images, classes), _ = cifar.load(datasets.put({"train.bin": rows, "test.bin": rows}, tmp_path), 100)
    assert np.array_equal(images, datasets.pixels(3, 32, 32))
    assert classes.unique().tolist() == [99]


@pytest.fixture
def archive(server):
    server.offer(wikitext.SOURCE, datasets.wikitext())
    return server.files["/wikitext-2/wikitext-2-v1.zip"]


def test_interrupted_download_resumes_without_refetching_bytes(server, archive):
    server.cuts = [100, 50, 0, 70]
    with pytest.raises(FileNotFoundError, match="ended after 150 of"):
        wikitext.SOURCE.get()
    assert len(wikitext.SOURCE.get()) == 3
    assert server.sent == len(archive)


@pytest.mark.parametrize(("ranges", "size"), [(False, 100), (True, 100), (True, 10**5)])
def test_unusable_partial_download_is_restarted(server, archive, tmp_path, ranges, size):
    server.ranges = ranges
    datasets.put({".wikitext-2-v1.zip.part": b"x" * size}, tmp_path / "wikitext-2")
    wikitext.SOURCE.get()
    assert (tmp_path / "wikitext-2/wikitext-2-v1.zip").read_bytes() == archive


def test_download_lock_times_out_only_when_its_holder_stops_progressing(tmp_path, monkeypatch):
    waits = []

    def acquire(lock, timeout):
        waits.append(timeout)
        (tmp_path / "part").write_bytes(b"x" * min(len(waits), 5))
        raise filelock.Timeout("lock")

    monkeypatch.setattr(filelock.FileLock, "acquire", acquire)
    with pytest.raises(TimeoutError), download._locked(tmp_path):
        pass
    assert len(waits) == 6


def test_an_archive_in_a_read_only_folder_is_unpacked_into_the_cache(server, tmp_path, monkeypatch):
    shared, temporary = datasets.put(datasets.cifar(10), tmp_path / "shared"), download.tempfile.TemporaryFile

    def refuse(dir):  # as permissions do not bind root
        if dir == shared:
            raise PermissionError(dir)
        return temporary(dir=dir)

    monkeypatch.setattr(download.tempfile, "TemporaryFile", refuse)
    assert len(cifar.load(shared)[0][1]) == 100
    assert [file.name for file in shared.iterdir()] == ["cifar-10-python.tar.gz"]
    monkeypatch.delattr(download.tarfile, "open")  # once
    assert len(cifar.load(shared)[0][1]) == 100


def test_fashion_loader_reports_unknown_labels_and_rejects_mnist_files(server, tmp_path):
    files = datasets.mnist()
    datasets.put(files, tmp_path)
    with delimited.reports() as reports:
        fashion.load()
    assert reports == [f"{tmp_path}: 20 training images, whose labels are not those of Fashion-MNIST"]
    name = "train-labels-idx1-ubyte.gz"
    labels = gzip.decompress(files[name])[:8] + bytes([5, 0, 4, 1, 9, 2, 1, 3, 1, 4] * 2)
    datasets.put({name: gzip.compress(labels)}, tmp_path)
    with pytest.raises(FileNotFoundError, match="Fashion-MNIST was not found in"):
        fashion.folder()
