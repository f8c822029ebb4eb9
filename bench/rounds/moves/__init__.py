"""What it costs that nodes of a cluster come and go.

Reading order: `members` (a cluster that changes, and what it tells), `sizes` (how much work there is);
the parts `purge`, `alike` and `grow`, each with a `measure`;
`page`, which has them all and makes their text.
"""
