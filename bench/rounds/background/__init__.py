"""The parts of `bench/background`: `disk.c` models a disk, `cluster` runs nodes and clients, `events` causes the work, and `tables` shows it."""
