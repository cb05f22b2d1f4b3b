"""Finds the files of a named data set on this machine, or downloads them, with a checksum and a progress bar.

An interrupted download resumes where it stopped, in the same run or in a later one.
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
from functools import partial
from pathlib import Path

from tqdm import tqdm

from experiments.data.files.paths import existing
from gossip.utils.cache_folder import cache_folder
from graphs.atomic_write import write_atomically

SILENCE = 30  # seconds to wait for a server's response
QUEUE = 600  # seconds to wait for another process that downloads the same data set but makes no progress
CONNECTIONS = 20  # maximum attempts per server and file, as long as each attempt makes progress


@dataclass(frozen=True)
class Source:
    """The files of a data set, and where they are published.

    Attributes:
        title: the name of the data set. In lower case, it names its folder in $GOSSIP_DATA or the cache.
        mirrors: addresses to which the name of a download is appended, tried in turn. $GOSSIP_MIRROR replaces them.
        downloads: {name: its published MD5 sum}. Archives (.tar.gz, .zip) are unpacked.
        files: the names of the files that are read.
        suffixes: the extensions that these files may have.
        subfolders: the folders in which other programs store these files. The first is the one in the archive.
    """

    title: str
    mirrors: Sequence[str]
    downloads: Mapping[str, str]
    files: Sequence[str]
    suffixes: Sequence[str] = ("",)
    subfolders: Sequence[str] = ()

    def get(self, path: str | Path | None = None) -> list[Path]:
        """Return the paths of the data set's files in the folder `path`. Without a path, find them locally or download them.

        Raises:
            FileNotFoundError: if the files are unavailable. The message says what to download and where to put it.
        """
        if path is not None:
            if paths := self.inside(existing(path, "folder")):
                return paths
            raise FileNotFoundError(
                f"{path} does not hold {self.title}: expected the files {', '.join(self.files)}. Unpack "
                f"{', '.join(self.downloads)} from {self.mirrors[0]} there, or omit task.path to download it."
            )
        if paths := self.find():
            return paths
        home = _roots()[0] / self.title.lower()
        try:
            if os.environ.get("GOSSIP_OFFLINE", "0") not in ("", "0"):
                raise OSError("GOSSIP_OFFLINE is set")
            home = _first_writable([root / self.title.lower() for root in _roots()])
            with _locked(home):  # the jobs of a sweep start together
                for name in self.downloads:
                    if not (home / name).is_file():
                        self._download(home / name)
        except OSError as error:
            raise FileNotFoundError(
                f"{self.title} is not on this machine and cannot be downloaded ({error}). Put {', '.join(self.downloads)} "
                f"from {self.mirrors[0]} into {home}, or set task.path=FOLDER."
            ) from error
        return self.get(home)

    def find(self) -> list[Path]:
        """Return the paths of the data set's files in $GOSSIP_DATA or the cache, or [] if absent. Nothing is downloaded."""
        for root in _roots():
            # Files directly in the root are ignored, because MNIST and Fashion-MNIST use the same file names.
            for name in (self.title.lower(), *self.subfolders):
                if paths := self.inside(root / name):
                    return paths
        return []

    def inside(self, root: Path) -> list[Path]:
        """Return the paths of the data set's files under `root`, or [] if any is missing. An archive is unpacked if needed."""
        for folder in (root, *(root / name for name in self.subfolders)):
            paths = []
            for name in self.files:
                candidates = [folder / f"{name}{suffix}" for suffix in self.suffixes]
                if matches := [file for file in candidates if file.is_file()]:
                    paths.append(matches[0])
            if len(paths) == len(self.files):
                return paths
        for name in self.downloads:
            if name.endswith((".tar.gz", ".zip")) and (root / name).is_file():
                return _unpack(root / name, [f"{self.subfolders[0]}/{file}" for file in self.files])
        return []

    def _download(self, file: Path) -> None:
        mirrors = self.mirrors
        if custom_mirror := os.environ.get("GOSSIP_MIRROR"):
            mirrors = [f"{custom_mirror.rstrip('/')}/{self.title.lower()}/"]
        failures = []
        for mirror in mirrors:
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


def _first_writable(folders: Sequence[Path]) -> Path:
    """Create and return the first writable folder, falling back to the last. A shared data folder may be read-only."""
    for folder in folders[:-1]:
        with suppress(OSError):
            folder.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryFile(dir=folder):
                return folder
    folders[-1].mkdir(parents=True, exist_ok=True)
    return folders[-1]


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Hold the folder's lock. Keep waiting for it as long as the download of the process that holds it makes progress."""
    from filelock import FileLock, Timeout  # here, as the import adds an exit handler to the process

    lock = FileLock(folder / ".lock")
    previous_sizes = None
    while not lock.is_locked:
        try:
            lock.acquire(timeout=QUEUE)
        except Timeout:
            sizes = {file.name: _size(file) for file in folder.iterdir()}
            if sizes == previous_sizes:
                raise
            previous_sizes = sizes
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
    """Download a file, resuming a partial download if there is one. The partial file is kept unless the checksum is wrong."""
    part = file.with_name(f".{file.name}.part")
    is_resumed = _size(part) > 0  # the partial file may be from a server that sent different content
    for retries_left in reversed(range(CONNECTIONS)):
        before = _size(part)
        try:
            _append(url, part, file.name)
        except OSError, http.client.HTTPException:
            if _size(part) > before and retries_left:
                continue
            raise
        with part.open("rb") as data:
            checksum = hashlib.file_digest(data, lambda: hashlib.md5(usedforsecurity=False)).hexdigest()
        if checksum == md5:
            part.replace(file)
            return
        part.unlink()
        if not (is_resumed and retries_left):
            raise OSError(f"its MD5 checksum is {checksum}, not {md5}")
        is_resumed = False


def _append(url: str, part: Path, name: str) -> None:
    """Append the remaining bytes of a download to its partial file. Raise OSError if the connection ends early."""
    start = _size(part)
    headers = {"User-Agent": "gossip-sgd"}
    if start:
        headers["Range"] = f"bytes={start}-"
    try:
        response = urllib.request.urlopen(urllib.request.Request(url, headers=headers), timeout=SILENCE)
    except urllib.error.HTTPError as error:
        if start and error.code == http.HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:  # no bytes remain
            error.close()
            return
        raise
    if response.status != http.HTTPStatus.PARTIAL_CONTENT:  # some servers ignore the Range header
        start = 0
    with response, part.open("ab" if start else "wb") as out:
        length = response.headers.get("Content-Length")
        total = start + int(length) if length else None
        with tqdm(total=total, initial=start, desc=name, unit="B", unit_scale=True) as bar:
            while block := response.read1(2**16):
                bar.update(out.write(block))
                out.flush()
        if total is not None and out.tell() < total:
            raise OSError(f"the connection ended after {out.tell():,} of {total:,} bytes, which are kept")


def _unpack(archive: Path, members: Sequence[str]) -> list[Path]:
    """Extract only `members` and return their paths: next to the archive, or in the cache if its folder is read-only."""
    status = archive.stat()
    key = hashlib.sha256(repr((archive.resolve(), status.st_size, status.st_mtime_ns)).encode()).hexdigest()[:16]
    cached = cache_folder() / "unpacked" / key
    if all((cached / name).is_file() for name in members):
        return [cached / name for name in members]
    folder = _first_writable([archive.parent, cached])
    try:
        with zipfile.ZipFile(archive) if archive.suffix == ".zip" else tarfile.open(archive) as opened:
            for name in members:
                member = opened.open(name) if isinstance(opened, zipfile.ZipFile) else opened.extractfile(name)
                if member is None:
                    raise KeyError(f"{name} is not a file")
                (folder / name).parent.mkdir(exist_ok=True)
                with member:
                    write_atomically(folder / name, partial(shutil.copyfileobj, member))
    except (KeyError, EOFError, tarfile.TarError, zipfile.BadZipFile, zlib.error) as error:
        raise ValueError(f"{archive} cannot be unpacked ({error}). Delete it, and download it again.") from error
    return [folder / name for name in members]
