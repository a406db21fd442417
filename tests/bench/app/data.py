"""Generates an application's files and texts, and keeps them in the cache."""

import base64
import hashlib
import io
import random
import shutil
import tarfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.integration.install import images

CACHE = images.CACHE / "app-bench"
MOUNT = Path("/srv/generated")
"""Where the nodes see CACHE."""
ARCHIVE = "files.tar"
NAMES = "files.tsv"
"""The relative path and the size in bytes of each file."""
TEXTS = "texts.tsv"
"""One text for the database on each line."""
_TEXT_BYTES = 1600
"""PostgreSQL would store a text of more than 2 kB outside its row."""
_PART_BYTES = 1_000_000
_MODIFIED_AT = 1_700_000_000

Layout = Callable[[int, str], str]
"""Returns the relative path of a file, given its number and the SHA-1 digest of its content."""


@dataclass(frozen=True, kw_only=True)
class Size:
    """The data that is added to a new installation."""

    files: int = 0
    mean_file_bytes: int = 10_000
    large_file_bytes: int = 0
    database_bytes: int = 0
    on_disk: bool = False
    """Whether the nodes' disks are on this machine's disk, and not in its memory."""


SIZES = {
    "small": Size(files=2000, database_bytes=20 * 10**6),
    "real": Size(files=100_000, large_file_bytes=10**9, database_bytes=10**9, on_disk=True),
}


def generate(application: str, layout: Layout, size: Size) -> Path:
    """Return the directory in CACHE that has ARCHIVE, NAMES and TEXTS, after creating it."""
    numbers = (size.files, size.mean_file_bytes, size.large_file_bytes, size.database_bytes)
    directory = CACHE / "-".join((application, *map(str, numbers)))
    if not directory.exists():
        unfinished = directory.with_suffix(".unfinished")
        shutil.rmtree(unfinished, ignore_errors=True)
        unfinished.mkdir(parents=True)
        _write_files(unfinished, layout, size)
        _write_texts(unfinished / TEXTS, size.database_bytes)
        unfinished.rename(directory)
    return directory


def _contents(size: Size) -> Iterator[bytes]:
    generator = random.Random("files")
    mean = size.mean_file_bytes
    smallest = mean // 10  # Files of a few bytes would not be distinct.
    for _ in range(size.files):
        yield generator.randbytes(smallest + round((mean - smallest) * generator.expovariate(1)))
    if size.large_file_bytes:  # `randbytes` is limited to 256 MiB.
        parts = range(size.large_file_bytes // _PART_BYTES)
        yield b"".join(generator.randbytes(_PART_BYTES) for _ in parts)


def _write_files(directory: Path, layout: Layout, size: Size) -> None:
    with tarfile.open(directory / ARCHIVE, "w") as archive, (directory / NAMES).open("w") as names:
        for number, content in enumerate(_contents(size)):
            # Empty files need distinct names too.
            digest = hashlib.sha1(content or str(number).encode()).hexdigest()
            member = tarfile.TarInfo(layout(number, digest))
            member.size = len(content)
            member.mtime = _MODIFIED_AT
            archive.addfile(member, io.BytesIO(content))
            names.write(f"{member.name}\t{member.size}\n")


def _write_texts(file: Path, total_bytes: int) -> None:
    generator = random.Random("texts")
    with file.open("wb") as texts:
        for _ in range(total_bytes // _TEXT_BYTES):
            texts.write(base64.b64encode(generator.randbytes(_TEXT_BYTES * 3 // 4)) + b"\n")
