"""Images that a run reads otherwise than they are meant get a caveat, and all others get none."""

from contextlib import nullcontext

import numpy as np
import pytest
import torch
from PIL import Image

from experiments.data import models
from experiments.data.supervised.samples import Samples
from experiments.data.tasks import own
from experiments.data.tasks.images import images
from experiments.record.provenance.data_traits import get_traits
from gossip.utils.once import forget_warnings

Y = torch.arange(8) % 2


@pytest.fixture(autouse=True)
def fresh_warnings():
    forget_warnings()


@pytest.mark.parametrize("model", ["cnn", "lenet", "resnet20"])
def test_a_convolutional_model_reads_channels_that_come_last(model):
    first = torch.rand(8, 3, 8, 8)
    last = first.movedim(1, -1).contiguous()
    tasks = [own.of(model, (x, Y), (x, Y), 2) for x in (first, last)]
    x = tasks[0].initial().expand(2, -1)
    torch.testing.assert_close(*(task.gradient(x, torch.arange(2), 0) for task in tasks), atol=1e-4, rtol=1e-3)
    torch.testing.assert_close(tasks[0].oracle.model(first), tasks[1].oracle.model(last))
    assert [get_traits(task) for task in tasks] == [[], ["channels_last"]]


@pytest.mark.parametrize(
    ("model", "shape", "cure"),
    [("cnn", (4, 8, 8), "mlp"), ("cnn", (4, 16), "mlp"), (models.cnn(192, 2), (8, 8, 3), "permute")],
)
def test_a_model_that_would_scramble_its_images_is_refused(model, shape, cure):
    data = torch.rand(8, *shape), Y
    with pytest.raises(ValueError, match=f"scrambles.*{cure}"):
        own.of(model, data, data, 2)


@pytest.mark.parametrize("shape", [(64,), (192,), (8, 8), (1, 8, 8), (8, 8, 1), (3, 8, 8), (3, 64)])
def test_shapes_that_keep_their_pixels_get_no_caveat(shape, caplog):
    data = torch.rand(8, *shape), Y
    own.of("cnn", data, data, 2)
    assert not caplog.text


@pytest.mark.parametrize("option", ["standardise", "augment", None])
@pytest.mark.parametrize(("shape", "is_last"), [((8, 8, 3), True), ((8, 8, 1), True), ((3, 8, 8), False)])
def test_preprocessing_refuses_channels_that_come_last(option, shape, is_last):
    data = torch.rand(8, *shape), Y
    with pytest.raises(ValueError, match="channels last") if is_last and option else nullcontext():
        Samples(data, data, 2).task(2, **({option: True} if option else {}))


def read_folders(root, folders, pixels=np.zeros((4, 4), np.uint8)):  # noqa: B008
    for folder in folders.split():
        (root / folder).mkdir(parents=True)
        for number in range(3):
            Image.fromarray(pixels).save(root / folder / f"{number}.png")
    return images(str(root), size=4, n=2)


def test_a_doubled_test_folder_is_read_only_beside_a_doubled_training_folder(tmp_path):
    assert "held-out" in read_folders(tmp_path / "a", "train/cat train/dog test/test/cat").about
    assert "held-out" not in read_folders(tmp_path / "b", "train/train/cat train/train/dog test/test/cat").about


@pytest.mark.parametrize(("largest", "levels"), [(254, 1), (4095, 16), (65535, None)])
def test_images_of_16_bits_say_how_many_levels_they_keep(largest, levels, tmp_path, caplog):
    read_folders(tmp_path, "a b", np.full((4, 4), largest, np.uint16))
    assert f"keep {levels} of 256" in caplog.text if levels else not caplog.text


@pytest.mark.parametrize(
    ("folders", "classes", "is_ambiguous"),
    [
        ("photo/cat photo/dog sketch/cat sketch/dog", ("photo", "sketch"), True),
        ("train/cat train/dog dev/cat dev/dog", ("dev", "train"), True),
        ("cat/images dog/images", ("cat", "dog"), False),
        ("cat/siamese cat/tabby dog/pug dog/boxer", ("cat", "dog"), False),
        ("seg_train/seg_train/cat seg_train/seg_train/dog seg_test/seg_test/cat", ("cat", "dog"), False),
    ],
)
def test_classes_with_the_same_subfolders_need_a_confirmation(folders, classes, is_ambiguous, tmp_path):
    with pytest.raises(ValueError, match="same subfolders.*merge_subfolders") if is_ambiguous else nullcontext():
        assert read_folders(tmp_path, folders).class_names == classes
    assert images(str(tmp_path), n=2, size=4, merge_subfolders=True).class_names == classes
