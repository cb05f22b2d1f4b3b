"""Finds the files of a named data set on this machine, or downloads them, with a checksum and a progress bar.

A download that breaks off goes on from where it was, in the same run or in a later one.
"""

import hashlib
import http.client
import os
import shutil
import tarfile
import tempfile
import urllib.error
import urllib.request
import zipfile
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO
from uuid import uuid4

from filelock import FileLock, Timeout
from tqdm import tqdm

from experiments.data.paths import existing
from gossip.cache_folder import cache_folder

SILENCE = 30  # seconds without an answer, after which a server is given up
QUEUE = 600  # seconds to wait for another process that downloads the same set, since it last made progress
CONNECTIONS = 20  # to one server for one file, if each breaks off after some progress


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
            home = _writable([root / self.title.lower() for root in _roots()])
            with _locked(home):  # the jobs of a sweep start together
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


def _writable(folders: Sequence[Path]) -> Path:
    """The first of these folders in which files can be made, as a shared data folder may be read-only; else the last."""
    for folder in folders[:-1]:
        with suppress(OSError):
            folder.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryFile(dir=folder):
                return folder
    folders[-1].mkdir(parents=True, exist_ok=True)
    return folders[-1]


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Hold the folder's lock. The wait for it lasts as long as its holder's download grows."""
    lock, former = FileLock(folder / ".lock"), None
    while not lock.is_locked:
        try:
            lock.acquire(timeout=QUEUE)
        except Timeout:
            sizes = {file.name: _size(file) for file in folder.iterdir()}
            if sizes == former:
                raise
            former = sizes
    try:
        yield
    finally:
        lock.release()


def _size(file: Path) -> int:
    try:
        return file.stat().st_size
    except FileNotFoundError:
        return 0


def _fetch(url: str, file: Path, md5: str) -> None:
    """Download a file, from the end of the part that is there. A part is kept unless its checksum proves it wrong."""
    part = file.with_name(f".{file.name}.part")
    inherited = _size(part) > 0  # perhaps from a server that sent something else
    for left in reversed(range(CONNECTIONS)):
        before = _size(part)
        try:
            _append(url, part, file.name)
        except (OSError, http.client.HTTPException):
            if _size(part) > before and left:
                continue
            raise
        with part.open("rb") as data:
            found = hashlib.file_digest(data, lambda: hashlib.md5(usedforsecurity=False)).hexdigest()
        if found == md5:
            part.replace(file)
            return
        part.unlink()
        if not (inherited and left):
            raise OSError(f"its MD5 checksum is {found}, not {md5}")
        inherited = False


def _append(url: str, part: Path, name: str) -> None:
    """Add the rest of a download to its part. Raises OSError if the connection ends early."""
    start = _size(part)
    headers = {"User-Agent": "gossip-sgd"} | ({"Range": f"bytes={start}-"} if start else {})
    try:
        response = urllib.request.urlopen(urllib.request.Request(url, headers=headers), timeout=SILENCE)
    except urllib.error.HTTPError as error:
        if start and error.code == http.HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:  # there is no rest
            error.close()
            return
        raise
    start = start if response.status == http.HTTPStatus.PARTIAL_CONTENT else 0  # some servers always send all
    with response, part.open("ab" if start else "wb") as out:
        total = start + int(length) if (length := response.headers.get("Content-Length")) else None
        with tqdm(total=total, initial=start, desc=name, unit="B", unit_scale=True) as bar:
            while block := response.read1(2**16):
                bar.update(out.write(block))
                out.flush()
        if total is not None and out.tell() < total:
            raise OSError(f"the connection ended after {out.tell():,} of {total:,} bytes, which are kept")


def _unpack(archive: Path, members: Sequence[str]) -> list[Path]:
    """Copy these members, and nothing else, to their places beside the archive, or into the cache if that is read-only."""
    status = archive.stat()
    key = hashlib.sha256(repr((archive.resolve(), status.st_size, status.st_mtime_ns)).encode()).hexdigest()[:16]
    cached = cache_folder() / "unpacked" / key
    if all((cached / name).is_file() for name in members):
        return [cached / name for name in members]
    folder = _writable([archive.parent, cached])
    try:
        with zipfile.ZipFile(archive) if archive.suffix == ".zip" else tarfile.open(archive) as opened:
            for name in members:
                member = opened.open(name) if isinstance(opened, zipfile.ZipFile) else opened.extractfile(name)
                if member is None:
                    raise KeyError(f"{name} is no file")
                with member, _written(folder / name) as out:
                    shutil.copyfileobj(member, out)
    except (KeyError, EOFError, tarfile.TarError, zipfile.BadZipFile, zlib.error) as error:
        raise ValueError(f"{archive} cannot be unpacked ({error}). Delete it, and download it again.") from error
    return [folder / name for name in members]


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
