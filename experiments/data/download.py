"""Finds the files of a named data set on this machine, or downloads them, with a checksum and a progress bar."""

import hashlib
import http.client
import os
import shutil
import tarfile
import urllib.error
import urllib.request
import zipfile
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO
from uuid import uuid4

from filelock import FileLock
from tqdm import tqdm

from experiments.data.paths import existing
from gossip.cache_folder import cache_folder

SILENCE = 30  # seconds without an answer, after which a server is given up
QUEUE = 3600  # seconds to wait for another process that downloads the same set


@dataclass(frozen=True)
class Source:
    """The files of a data set, and where they are published.

    Attributes:
        title: its name; in lower case, that of its folder in $GOSSIP_DATA or the cache.
        mirrors: addresses to which the name of a download is appended, tried in turn. $GOSSIP_MIRROR replaces them.
        downloads: {name: its published MD5 sum}. Archives (.tar.gz, .zip) are unpacked.
        files: the names of the files that are read.
        suffixes: endings that these may have.
        subfolders: in which other programs leave them; the first is the one in the archive.
    """

    title: str
    mirrors: Sequence[str]
    downloads: Mapping[str, str]
    files: Sequence[str]
    suffixes: Sequence[str] = ("",)
    subfolders: Sequence[str] = ()

    def get(self, path: str | Path | None = None) -> list[Path]:
        """The `files` in the folder `path`; without one, those on this machine, which are downloaded if there are none.

        Raises FileNotFoundError, which names the downloads and their place.
        """
        if path is not None:
            if found := self.inside(existing(path, "folder")):
                return found
            raise FileNotFoundError(
                f"{path} does not hold {self.title}. It has the files {', '.join(self.files)}. Unpack "
                f"{', '.join(self.downloads)} from {self.mirrors[0]} there, or leave out task.path to download it."
            )
        if found := self.find():
            return found
        home = _roots()[0] / self.title.lower()
        try:
            if os.environ.get("GOSSIP_OFFLINE", "0") not in ("", "0"):
                raise OSError("GOSSIP_OFFLINE is set")
            home.mkdir(parents=True, exist_ok=True)
            with FileLock(home / ".lock", timeout=QUEUE):  # the jobs of a sweep start together
                for name in self.downloads:
                    if not (home / name).is_file():
                        self._download(home / name)
        except OSError as error:
            raise FileNotFoundError(
                f"{self.title} is not on this machine and cannot be downloaded ({error}). Put {', '.join(self.downloads)} "
                f"from {self.mirrors[0]} into {home}, or give task.path=FOLDER."
            ) from error
        return self.get(home)

    def find(self) -> list[Path]:
        """The `files` in $GOSSIP_DATA or the cache, without a download; empty if they are in neither."""
        for root in _roots():
            # not loose files in the root itself, as MNIST and Fashion-MNIST have the same names
            for name in (self.title.lower(), *self.subfolders):
                if found := self.inside(root / name):
                    return found
        return []

    def inside(self, root: Path) -> list[Path]:
        """The `files` in a folder, after unpacking its archive if that is needed; empty if some are missing."""
        for folder in (root, *(root / name for name in self.subfolders)):
            options = ([folder / f"{name}{suffix}" for suffix in self.suffixes] for name in self.files)
            found = [present[0] for each in options if (present := [file for file in each if file.is_file()])]
            if len(found) == len(self.files):
                return found
        for name in self.downloads:
            if name.endswith((".tar.gz", ".zip")) and (root / name).is_file():
                return _unpack(root / name, [f"{self.subfolders[0]}/{file}" for file in self.files])
        return []

    def _download(self, file: Path) -> None:
        own, failures = os.environ.get("GOSSIP_MIRROR"), []
        for mirror in [f"{own.rstrip('/')}/{self.title.lower()}/"] if own else self.mirrors:
            try:
                return _fetch(mirror + file.name, file, self.downloads[file.name])
            except (OSError, ValueError, http.client.HTTPException) as error:
                failures.append(f"{mirror}{file.name}: {error}")
                if isinstance(error, urllib.error.HTTPError):
                    error.close()
        raise OSError("; ".join(failures))


def _roots() -> list[Path]:
    data = os.environ.get("GOSSIP_DATA")
    return [Path(data).expanduser(), cache_folder()] if data else [cache_folder()]


def _fetch(url: str, file: Path, md5: str) -> None:
    request, digest = (
        urllib.request.Request(url, headers={"User-Agent": "gossip-sgd"}),
        hashlib.md5(usedforsecurity=False),
    )
    with urllib.request.urlopen(request, timeout=SILENCE) as response, _written(file) as out:
        total = int(response.headers.get("Content-Length", 0)) or None
        with tqdm(total=total, desc=file.name, unit="B", unit_scale=True) as bar:
            while block := response.read(2**16):
                digest.update(block)
                bar.update(out.write(block))
        if digest.hexdigest() != md5:
            raise OSError(f"its MD5 checksum is {digest.hexdigest()}, not {md5}")


def _unpack(archive: Path, members: Sequence[str]) -> list[Path]:
    """Copy these members, and nothing else, to their places beside the archive."""
    try:
        with zipfile.ZipFile(archive) if archive.suffix == ".zip" else tarfile.open(archive) as opened:
            for name in members:
                member = opened.open(name) if isinstance(opened, zipfile.ZipFile) else opened.extractfile(name)
                if member is None:
                    raise KeyError(f"{name} is no file")
                with member, _written(archive.parent / name) as out:
                    shutil.copyfileobj(member, out)
    except (KeyError, EOFError, tarfile.TarError, zipfile.BadZipFile, zlib.error) as error:
        raise ValueError(f"{archive} cannot be unpacked ({error}). Delete it, and download it again.") from error
    return [archive.parent / name for name in members]


@contextmanager
def _written(file: Path) -> Iterator[IO[bytes]]:
    """Write a file, of which other processes see all or nothing."""
    file.parent.mkdir(exist_ok=True)
    part = file.with_name(f".{uuid4().hex}.part")
    try:
        with part.open("wb") as out:
            yield out
        part.replace(file)
    finally:
        part.unlink(missing_ok=True)
