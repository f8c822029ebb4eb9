"""What it costs that nodes of a cluster come and go.

Reading order: `members` (a cluster that changes, and what it tells), `sizes` (how much work there is), `filling` (data to begin with),
`arrival` (how an empty node gets its part), `file_copy` (the baseline for that);
the parts `join`, `refill`, `latency`, `purge`, `alike` and `grow`, each with a `measure`;
`page`, which has them all and makes their text.
"""
