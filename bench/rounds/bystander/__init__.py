"""What other clients notice of heavy requests and of overload.

Reading order: `traffic` (small calls whose replies are checked), `cluster` (the nodes and what is done to them), `job` (one measured
request), `cases` (the heavy requests), `heavy` and `overload` (the two measurements and their goals).
"""
