"""Pairwise measurements: the same work on Annulus and on a peer in turn, and what is written about it.

Reading order: `peers` (Valkey and Kvrocks), `load` (one measurement), `work` (the list of what is measured), `table` (ratios, text),
`memory`, `trios` (three servers as one), `types_rows` and `types_table` (collections, scripts, messages), `crowds` (many elements);
`pages` brings what is recorded to the manual, with `summary` (its tables), `chosen` (the dozen figures that people choose by)
and `plot` (SVG).
"""
