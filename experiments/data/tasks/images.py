"""A folder of images, task=images: a class per subfolder, or train/ and test/ (or val/) with such subfolders each."""

from pathlib import Path
from typing import Any

import numpy as np
import torch

from experiments.data import samples
from experiments.data.paths import existing
from experiments.data.tasks.supervised import Supervised


def images(
    path: str, size: int = 32, grey: bool = False, test: float = 0.2, split_seed: int = 0, **run: Any
) -> Supervised:
    """The task. Images are scaled to `size` × `size` pixels and kept as bytes, (3, size, size), or (1, size, size) if `grey`.
    Transparent pixels become white.

    Hidden files and files without the suffix of an image are ignored. An image that cannot be read raises ValueError.
    """
    from PIL import Image

    folder = existing(path, "folder")
    if size < 1:
        raise ValueError(f"task.size={size} pixels. An image has at least one. Use 32.")
    tests = [part for part in ("test", "val", "valid", "validation") if (folder / part).is_dir()]
    split = (folder / "train").is_dir() and bool(tests)
    if [part.name for part in folder.iterdir() if part.is_dir()] == ["train"]:
        folder = folder / "train"
    suffixes = Image.registered_extensions()
    files = [
        (file, label.name, part != "train")
        for part in (("train", tests[0]) if split else ("",))
        for label in sorted((folder / part).iterdir())
        if label.is_dir() and not label.name.startswith(".")
        for file in sorted(label.rglob("*"))
        if file.suffix.lower() in suffixes and not file.name.startswith(".")
    ]
    if not files:
        raise ValueError(
            f"{path} has no images in subfolders. Each class has a folder of its own: {path}/cat/1.png. Sort them so."
        )
    pixels = np.stack([_pixels(file, size, grey) for file, *_ in files])
    targets = samples.targets([label for _, label, _ in files], "folder", "classification")
    tested = np.array([test for *_, test in files]) if split else samples.held_out(targets, test, split_seed)
    about = f"{path}: {len(files)} images, {size} × {size} pixels; {targets.description}"
    return samples.split(torch.from_numpy(pixels), targets, tested, about=about, scale=1 / 255).task(**run)


def _pixels(file: Path, size: int, grey: bool) -> np.ndarray:
    """The image in a file, (3 or 1, size, size) uint8."""
    from PIL import Image

    try:
        with Image.open(file) as opened:
            return pixels_of(opened, size, grey)
    except (OSError, ValueError, SyntaxError, Image.DecompressionBombError) as error:
        raise ValueError(
            f"{file} cannot be read as an image ({error}). All files of the folder are used. Mend or remove it."
        ) from None


def pixels_of(image: Any, size: int, grey: bool) -> np.ndarray:
    """A PIL image as (3 or 1, size, size) uint8."""
    from PIL import Image

    if image.mode == "F":
        raise ValueError("its pixels are fractions of an unknown range")
    if image.mode[0] == "I":  # 16 bits per pixel, of which `convert` would make everything above 255 white
        image = Image.fromarray((np.asarray(image).clip(0, 65535) // 257).astype(np.uint8))
    if image.has_transparency_data:  # `convert` would leave the colours that nobody sees, mostly black
        image = image.convert("RGBA")
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image)
    pixels = np.asarray(image.convert("L" if grey else "RGB").resize((size, size), Image.Resampling.BILINEAR))
    return pixels.reshape(size, size, -1).transpose(2, 0, 1)
