"""How the cost of each command grows with its collection: `cases` lists what to run, `measure` runs it, and `report` makes the tables."""
