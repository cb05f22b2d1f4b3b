"""A folder of images, task=images: a class per subfolder, or train/ and test/ (or val/) with such subfolders each."""

import logging
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch

from experiments.data.files.paths import existing
from experiments.data.supervised import samples
from experiments.data.supervised.task import Supervised
from experiments.data.transforms.custom_transforms import TRIALS, warn_of_thumbnails
from gossip.utils.caveat import Caveat
from graphs import delimited

log = logging.getLogger(__name__)
Labelled = list[tuple[Path, str]]  # files with their classes
# Patterns for folder names. Those for the test set are in order of preference.
TRAIN = "train(ing)?"
TESTS = ("test(ing)?", "val", "valid", "validation")


def images(
    path: str,
    size: int = 32,
    grey: bool = False,
    test: float = 0.2,
    split_seed: int = 0,
    *,
    encoding: str | None = None,
    merge_subfolders: bool = False,
    **run: Any,
) -> Supervised:
    """Create a classification task from a folder of images.

    Images are resized and stored as uint8 of shape (3, size, size), or (1, size, size) if `grey`. Transparent pixels become
    white. A `transform` gets the resized images.

    The test images are in the first of test/, val/, valid/ and validation/ that has the classes of train/, as subfolders or in
    a file such as Tiny ImageNet's val_annotations.txt. Without such a folder, the fraction `test` is held out.

    If all folders have the same subfolders, these may be the classes. Then ValueError is raised, unless `merge_subfolders`.

    Hidden files and files without the suffix of an image are ignored. An image that cannot be read raises ValueError.
    """
    folder = existing(path, "folder")
    if size < 1:
        raise ValueError(f"task.size must be at least 1 pixel, got {size}")
    training, testing, notes = _find_images(folder, encoding, merge_subfolders)
    if not training:
        raise ValueError(f"{path} has no images in subfolders. Use one subfolder per class, as in {path}/cat/1.png.")
    files = training + testing
    pixels = np.stack([_pixels(file, size, grey) for file, _ in files])
    targets = samples.targets([label for _, label in files], "folder", "classification")
    if testing:
        is_test = np.arange(len(files)) >= len(training)
    else:
        is_test = samples.held_out(targets, test, split_seed)
    about = "; ".join([f"{path}: {len(files)} images, {size} × {size} pixels", targets.description, *notes])
    about += "\n" + samples.describe_split(targets, is_test, "split by folder" if testing else None)
    task = samples.split(torch.from_numpy(pixels), targets, is_test, about=about, scale=1 / 255).task(**run)
    probed = files[:: max(1, len(files) // TRIALS)]
    warn_of_thumbnails(size, task._input_shapes[0], (max(image.size) for image in _open_each(probed)))
    warn_of_lost_bits(_open_each(probed))
    return task


def _find_images(folder: Path, encoding: str | None, merge_subfolders: bool) -> tuple[Labelled, Labelled, list[str]]:
    """Return the training images, the test images (empty without a test folder), and notes for the report."""
    # Descend through wrapper folders, such as an unpacked archive or a lone train/.
    while len(inner := _subfolders(folder)) == 1 and _subfolders(inner[0]):
        folder = inner[0]
    train, *test_folders = (
        [part for part in inner if re.fullmatch(rf"(.*[_ -])?{name}([_ -]?(set|data|images))?", part.name.lower())]
        for name in (TRAIN, *TESTS)
    )
    if len(train) != 1 or not any(test_folders) or not _subfolders(train[0]):
        _check_nested_classes(folder, merge_subfolders)
        return _by_subfolder(folder), [], []
    root = _unwrap(train[0])
    _check_nested_classes(root, merge_subfolders)
    training = _by_subfolder(root)
    notes = []
    classes = {label for _, label in training}
    for part in (part for parts in test_folders for part in parts):
        for testing in (_by_subfolder(part if root == train[0] else _unwrap(part)), _by_annotation(part, encoding)):
            labels = {label for _, label in testing}
            if classes & labels:
                if unknown := sorted(labels - classes):
                    notes.append(f"no training images show the test classes {', '.join(unknown):.200}")
                return training, testing, [*notes, f"tested on {part.name}/"]
        notes.append(f"{part.name}/ is left out, as it has none of the classes of {train[0].name}/")
    return training, [], [*notes, "tested on a held-out fraction of the training images"]


def _unwrap(folder: Path) -> Path:
    """Return train/train/ for train/ if an archive has left it there."""
    inner = folder / folder.name
    return inner if _subfolders(folder) == [inner] and _subfolders(inner) else folder


def _check_nested_classes(folder: Path, merge_subfolders: bool) -> None:
    """Raise ValueError if all folders of classes have the same subfolders, as those of domains or clients do."""
    classes = _subfolders(folder)
    inner = {tuple(part.name for part in _subfolders(each)) for each in classes}
    if not merge_subfolders and len(classes) > 1 and len(inner) == 1 and len(names := inner.pop()) > 1:
        raise ValueError(
            f"The folders in {folder} would be {samples.describe_classes([each.name for each in classes])}, but all have the "
            f"same subfolders, such as {names[0]}/ and {names[1]}/. If those are the classes, set task.path to one folder, merge "
            "the folders, or name them train/ and test/. Otherwise set +task.merge_subfolders=true."
        )


def _subfolders(folder: Path) -> list[Path]:
    return sorted(part for part in folder.iterdir() if part.is_dir() and not part.name.startswith((".", "__MACOSX")))


def _image_files(folder: Path) -> list[Path]:
    from PIL import Image

    suffixes = Image.registered_extensions()
    return [
        file for file in sorted(folder.rglob("*")) if file.suffix.lower() in suffixes and not file.name.startswith(".")
    ]


def _by_subfolder(folder: Path) -> Labelled:
    return [(file, label.name) for label in _subfolders(folder) for file in _image_files(label)]


def _by_annotation(folder: Path, encoding: str | None) -> Labelled:
    """Label a folder's images from its *annotations.txt files, whose lines begin with a file name and a class."""
    texts = (delimited.decode(file, encoding, "+task.")[0] for file in folder.glob("*annotations.txt"))
    lines = (line for text in texts for line in text.split("\n"))
    labels = {cells[0]: cells[1] for line in lines if len(cells := line.split()) > 1}
    return [(file, labels[file.name]) for file in _image_files(folder) if file.name in labels] if labels else []


def _open_each(files: Labelled) -> Iterator[Any]:
    from PIL import Image

    for file, _ in files:
        with Image.open(file) as image:
            yield image


def warn_of_lost_bits(probed: Iterable[Any]) -> None:
    """Warn if those PIL images that have 16 bits use at most 14, so that `pixels_of` leaves them few grey levels."""
    largest = max((int(np.asarray(image).max()) for image in probed if image.mode[0] == "I"), default=0)
    if 0 < largest < 2**14:
        text = (
            f"Images of 16 bits are divided by 257, but a sample of these reaches only {largest}, so they keep "
            f"{largest // 257 + 1} of 256 grey levels. Scale the files to reach 65535, or use task=arrays with floats."
        )
        log.warning(Caveat(text, "images of 16 bits lost most of their grey levels"))


def _pixels(file: Path, size: int, grey: bool) -> np.ndarray:
    """Read an image file as a uint8 array (3 or 1, size, size)."""
    from PIL import Image

    try:
        with Image.open(file) as opened:
            return pixels_of(opened, size, grey)
    except (OSError, ValueError, SyntaxError, Image.DecompressionBombError) as error:
        raise ValueError(
            f"{file} cannot be read as an image ({error}). Repair it, or remove it from the folder."
        ) from None


def pixels_of(image: Any, size: int, grey: bool) -> np.ndarray:
    """Resize a PIL image and convert it to a uint8 array (3 or 1, size, size)."""
    from PIL import Image

    if image.mode == "F":
        raise ValueError("floating-point pixels are not supported, because their range is unknown")
    if image.mode[0] == "I":  # 16 bits per pixel; `convert` would clip all values above 255 to white
        image = Image.fromarray((np.asarray(image).clip(0, 65535) // 257).astype(np.uint8))
    if image.has_transparency_data:  # `convert` would expose the colour of transparent pixels, which is usually black
        image = image.convert("RGBA")
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image)
    pixels = np.asarray(image.convert("L" if grey else "RGB").resize((size, size), Image.Resampling.BILINEAR))
    return pixels.reshape(size, size, -1).transpose(2, 0, 1)
