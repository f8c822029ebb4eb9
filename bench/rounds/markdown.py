"""What the modules that turn records into tables share."""

Records = dict[str, dict]


def markdown(head: list[str], rows: list[list[str]], labels: int = 1) -> str:
    """A table whose first `labels` columns are text and whose other columns are numbers."""
    rule = ["---"] * labels + ["---:"] * (len(head) - labels)
    return "".join(f"| {' | '.join(cells)} |\n" for cells in [head, rule, *rows])
