"""What the operating system holds of files in memory."""

import contextlib
import os


def drop_cached(directory):
    """Has the operating system forget what it caches of the files, as after a restart of the machine."""
    os.sync()
    for path in directory.rglob("*"):
        if path.is_file():
            # A running node may delete it meanwhile.
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
