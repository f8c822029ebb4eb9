"""The parts of `bench/machines`.

Reading order: `cases` (what is measured), `machine.c` (the cores and the disk of one machine), `emulator` (clusters of such machines,
and one measurement), `tables` (the results as text).
"""
