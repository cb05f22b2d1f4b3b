"""Images that a run reads otherwise than they are meant get a caveat, and all others get none."""

import numpy as np
import pytest
import torch
from PIL import Image

from experiments.data import models
from experiments.data.supervised.samples import Samples
from experiments.data.tasks import own
from experiments.data.tasks.images import images
from gossip.utils.once import forget_warnings

Y = torch.arange(8) % 2


@pytest.fixture(autouse=True)
def fresh_warnings():
    forget_warnings()


@pytest.mark.parametrize("model", ["cnn", "lenet", "resnet20"])
@pytest.mark.parametrize(("shape", "cure"), [((8, 8, 3), "permute(0, 3, 1, 2)"), ((4, 8, 8), "mlp"), ((4, 16), "mlp")])
def test_a_convolutional_model_names_the_shape_that_it_scrambles(model, shape, cure, caplog):
    data = torch.rand(8, *shape), Y
    own.of(model, data, data, 2)
    assert f"{shape} as (channels, height, width)" in caplog.text
    assert cure in caplog.text


def test_a_built_in_model_that_is_given_as_an_object_is_checked_too(caplog):
    data = torch.rand(8, 8, 8, 3), Y
    own.of(models.cnn(192, 2), data, data, 2)
    assert "scrambles" in caplog.text


@pytest.mark.parametrize("shape", [(64,), (192,), (8, 8), (1, 8, 8), (8, 8, 1), (3, 8, 8), (3, 64)])
def test_shapes_that_keep_their_pixels_get_no_caveat(shape, caplog):
    data = torch.rand(8, *shape), Y
    own.of("cnn", data, data, 2)
    assert not caplog.text


@pytest.mark.parametrize("option", ["standardise", "augment", None])
@pytest.mark.parametrize(("shape", "is_last"), [((8, 8, 3), True), ((8, 8, 1), True), ((3, 8, 8), False)])
def test_preprocessing_names_channels_that_come_last(option, shape, is_last, caplog):
    data = torch.rand(8, *shape), Y
    Samples(data, data, 2).task(2, **({option: True} if option else {}))
    assert ("channels last" in caplog.text) == (is_last and option is not None)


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
    ("folders", "classes", "warns"),
    [
        ("photo/cat photo/dog sketch/cat sketch/dog", ("photo", "sketch"), True),
        ("train/cat train/dog dev/cat dev/dog", ("dev", "train"), True),
        ("cat/images dog/images", ("cat", "dog"), False),
        ("cat/siamese cat/tabby dog/pug dog/boxer", ("cat", "dog"), False),
        ("seg_train/seg_train/cat seg_train/seg_train/dog seg_test/seg_test/cat", ("cat", "dog"), False),
    ],
)
def test_classes_with_the_same_subfolders_get_a_caveat(folders, classes, warns, tmp_path, caplog):
    assert read_folders(tmp_path, folders).class_names == classes
    assert ("same subfolders" in caplog.text) == warns
