"""The parts of `compat/history`: `grammars` makes commands, `client` compares their replies, and `cluster` causes the faults."""
