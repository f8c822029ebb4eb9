"""The parts of `compat/packages`. Each has `prepare`, which may download, and `check`, which runs without the machine's network."""
