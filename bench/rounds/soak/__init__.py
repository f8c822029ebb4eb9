"""The parts of `bench/soak`: `contents` (what the keys must hold), `traffic` (the clients), `events`, and `samples` (drift and the plot)."""
