"""The baseline for a join: how long it takes to copy SSTables over loopback and fsync them."""

import concurrent.futures
import os
import pathlib
import shutil
import socket
import statistics
import time

ROUNDS = 3
BUFFER_BYTES = 1 << 20

# A file and how many of its bytes are copied.
Part = tuple[pathlib.Path, int]


def measure(data: pathlib.Path, limit_bytes: int, target: pathlib.Path) -> dict[str, float]:
    """Copies up to `limit_bytes` of the SSTables under `data` to the new directory `target`, and removes them again."""
    parts, left = [], limit_bytes
    for path in sorted(data.rglob("*.table")):
        if size := min(path.stat().st_size, left):
            parts.append((path, size))
            left -= size
    if not parts:
        raise RuntimeError(f"{data} has no SSTables to copy: use a larger --join-bytes")
    return {"copied_bytes": limit_bytes - left, "copy_seconds": statistics.median(copy(parts, target) for _ in range(ROUNDS))}


def copy(parts: list[Part], target: pathlib.Path) -> float:
    """Returns the seconds that one copy takes."""
    target.mkdir()
    with socket.create_server(("127.0.0.1", 0)) as listener, concurrent.futures.ThreadPoolExecutor(1) as pool:
        begun = time.monotonic()
        sending = pool.submit(send, parts, socket.create_connection(listener.getsockname()))
        with listener.accept()[0] as stream:
            for number, (_, size) in enumerate(parts):
                receive(stream, target / str(number), size)
        sending.result()
        seconds = time.monotonic() - begun
    shutil.rmtree(target)
    return seconds


def send(parts: list[Part], stream: socket.socket) -> None:
    """Sends the files one after another, and closes the stream."""
    with stream:
        for path, size in parts:
            with path.open("rb") as file:
                stream.sendfile(file, count=size)


def receive(stream: socket.socket, path: pathlib.Path, size: int) -> None:
    """Writes the next `size` bytes of the stream to a file and fsyncs it."""
    buffer = memoryview(bytearray(BUFFER_BYTES))
    with path.open("wb") as file:
        while size:
            count = stream.recv_into(buffer, min(size, BUFFER_BYTES))
            if not count:
                raise RuntimeError(f"the copy of {path.name} ended {size} bytes early")
            size -= file.write(buffer[:count])
        file.flush()
        os.fsync(file.fileno())
